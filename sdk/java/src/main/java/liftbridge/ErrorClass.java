package liftbridge;

/** What a client does after an error. */
public enum ErrorClass {
  /** Give up, because the same request fails until somebody changes something. */
  PERMANENT,
  /** Retry with backoff. */
  WAIT,
  /** Retry with backoff on a new call, which may reach another server or carry a new token. */
  RECONNECT
}
