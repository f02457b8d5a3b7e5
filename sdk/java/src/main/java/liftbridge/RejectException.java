package liftbridge;

/**
 * Thrown by the handler of a {@link Worker} for a job that can never succeed, which becomes a dead
 * letter at once.
 */
public final class RejectException extends RuntimeException {
  private static final long serialVersionUID = 1;

  /** The reason is stored in the dead letter. */
  public RejectException(String reason) {
    super(reason);
  }
}
