package liftbridge;

import io.grpc.Metadata;
import io.grpc.Status;
import java.util.Optional;
import liftbridge.proto.PublishAsyncError;

/** A failed call or a refused message. Decide by its reason or class, and never by its text. */
public sealed class LiftbridgeException extends RuntimeException permits ConflictException {
  private static final long serialVersionUID = 1;
  private static final Metadata.Key<String> REASON = Call.key("liftbridge-reason");
  private static final Metadata.Key<String> NEWEST_OFFSET = Call.key("liftbridge-newest-offset");

  private final String reason;
  private final ErrorClass errorClass;
  private final String description;
  private final boolean maybeStored;

  private LiftbridgeException(
      String reason, ErrorClass errorClass, String description, Throwable cause) {
    this(reason, errorClass, description, cause, reason.equals(Reason.PRODUCER_FORGOTTEN.name()));
  }

  private LiftbridgeException(
      String reason,
      ErrorClass errorClass,
      String description,
      Throwable cause,
      boolean maybeStored) {
    super(reason + ": " + description, cause);
    this.reason = reason;
    this.errorClass = errorClass;
    this.description = description;
    this.maybeStored = maybeStored;
  }

  LiftbridgeException(Reason reason, String description, Throwable cause) {
    this(reason.name(), reason.errorClass(), description, cause);
  }

  /** Converts the exception of a generated stub. */
  public static LiftbridgeException of(Throwable error) {
    return of(Status.fromThrowable(error), Status.trailersFromThrowable(error));
  }

  static LiftbridgeException of(Status status, Metadata trailers) {
    String code = status.getCode().name();
    String reason = trailers == null ? null : trailers.get(REASON);
    String description = status.getDescription() == null ? code : status.getDescription();
    if (status.getCause() != null) {
      description += " (" + status.getCause() + ")";
    }
    if (reason == null) {
      // The error comes from the network or a proxy, whose codes say nothing about the request.
      return new LiftbridgeException(code, ErrorClass.RECONNECT, description, status.getCause());
    }
    if (reason.equals(Reason.KEY_CONFLICT.name()) && trailers.containsKey(NEWEST_OFFSET)) {
      return new ConflictException(description, Long.parseLong(trailers.get(NEWEST_OFFSET)));
    }
    return new LiftbridgeException(reason, classOf(reason, code), description, status.getCause());
  }

  static LiftbridgeException of(PublishAsyncError refusal) {
    String code = refusal.getCode().name();
    String reason = refusal.getReasonCode().isEmpty() ? code : refusal.getReasonCode();
    return new LiftbridgeException(reason, classOf(reason, code), refusal.getMessage(), null);
  }

  /** Returns a copy which says that the message may be stored. */
  LiftbridgeException inDoubt() {
    String text = description + "; the message may be stored";
    return is(Reason.OUTCOME_UNKNOWN)
        ? this
        : new LiftbridgeException(reason, errorClass, text, getCause(), true);
  }

  /** Returns an error of the same kind with another text, and with this one as its cause. */
  LiftbridgeException wrap(String text) {
    return new LiftbridgeException(reason, errorClass, text, this, maybeStored);
  }

  private static ErrorClass classOf(String reason, String code) {
    return known(reason).or(() -> known(code)).orElse(Reason.UNKNOWN).errorClass();
  }

  private static Optional<Reason> known(String name) {
    try {
      return Optional.of(Reason.valueOf(name));
    } catch (IllegalArgumentException unknown) {
      return Optional.empty();
    }
  }

  /** Returns the name of the reason. A newer server can send one that {@link Reason} lacks. */
  public String reason() {
    return reason;
  }

  /**
   * Returns whether the error has this reason. {@code OUTCOME_UNKNOWN} matches every failed message
   * that may be stored, whatever its reason.
   */
  public boolean is(Reason expected) {
    return reason.equals(expected.name()) || (maybeStored && expected == Reason.OUTCOME_UNKNOWN);
  }

  /** Returns whether and how the request can be retried. */
  public ErrorClass errorClass() {
    return errorClass;
  }

  /** Returns the server's message, which is meant for people. */
  public String description() {
    return description;
  }
}
