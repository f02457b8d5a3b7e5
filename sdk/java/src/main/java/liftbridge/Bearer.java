package liftbridge;

import io.grpc.CallCredentials;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.concurrent.Callable;
import java.util.concurrent.Executor;
import java.util.regex.Pattern;

/** Sends a token with each call. No error contains the token. */
final class Bearer extends CallCredentials {
  private static final Pattern TOKEN = Pattern.compile("(?![\"'`])[ -~]{1,1024}");

  private final Callable<String> source;

  Bearer(Callable<String> source) {
    this.source = source;
  }

  /** Returns the token in the text of a token file, which is its first line that is not blank. */
  static String tokenIn(String text) {
    String content = text == null ? "" : text.replaceFirst("^\uFEFF", "");
    String token = content.strip().split("\n", 2)[0].strip();
    if (!TOKEN.matcher(token).matches()) {
      throw new IllegalArgumentException(
          "a token has 1 to 1024 printable ASCII characters, without quotes around them;"
              + " use what `liftbridge token create` has printed");
    }
    return token;
  }

  @Override
  public void applyRequestMetadata(
      RequestInfo request, Executor executor, MetadataApplier applier) {
    executor.execute(
        () -> {
          var metadata = new Metadata();
          try {
            metadata.put(Call.key("authorization"), "Bearer " + tokenIn(source.call()));
          } catch (Exception error) {
            applier.fail(
                Status.UNAUTHENTICATED
                    .withDescription("the client cannot get its token")
                    .withCause(error));
            return;
          }
          applier.apply(metadata);
        });
  }
}
