package liftbridge;

/** An append whose condition does not hold. Nothing of it is stored. */
public final class ConflictException extends LiftbridgeException {
  private static final long serialVersionUID = 1;

  private final long newestOffset;

  ConflictException(String description, long newestOffset) {
    super(Reason.KEY_CONFLICT, description, null);
    this.newestOffset = newestOffset;
  }

  /** Returns the offset of the key's newest message, or {@link StreamKey#NO_MESSAGE}. */
  public long newestOffset() {
    return newestOffset;
  }
}
