package liftbridge;

import io.grpc.TlsChannelCredentials;
import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFileAttributeView;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Callable;

/**
 * Reads the variables LIFTBRIDGE_CLIENT_* as the command line does. Each method throws an {@link
 * IllegalArgumentException} if its variables cannot work.
 */
record Environment(Map<String, String> variables) {
  static final String DEFAULT_ADDRESS = "127.0.0.1:9292";
  private static final String PREFIX = "LIFTBRIDGE_CLIENT_";

  List<Address> addresses() {
    String servers = get("SERVER");
    if (servers == null && get("CONTEXT") != null) {
      throw invalid(
          "CONTEXT", "only the command line reads contexts; set " + PREFIX + "SERVER instead");
    }
    try {
      return Address.parseAll(servers == null ? DEFAULT_ADDRESS : servers);
    } catch (IllegalArgumentException error) {
      throw invalid("SERVER", error.getMessage());
    }
  }

  /** Returns the settings of TLS, or null if it is off. */
  TlsChannelCredentials.Builder tls() {
    File authorities = file("TLS_CA");
    File certificate = file("TLS_CERT");
    File key = file("TLS_KEY");
    if (!flag("TLS", authorities != null || certificate != null || key != null)) {
      return null;
    }
    if (key != null && certificate == null) {
      throw invalid("TLS_KEY", "a key needs a certificate; set " + PREFIX + "TLS_CERT too");
    }
    var tls = TlsChannelCredentials.newBuilder();
    try {
      if (authorities != null) {
        tls.trustManager(authorities);
      }
      if (certificate != null) {
        tls.keyManager(certificate, key == null ? certificate : key);
      }
    } catch (IOException error) {
      throw invalid("TLS_*", "cannot read " + error.getMessage());
    }
    return tls;
  }

  /** Returns the source of the token, or null. A file is read each time, as it can be replaced. */
  Callable<String> token() {
    String token = get("TOKEN");
    File file = file("TOKEN_FILE");
    try {
      if (token != null) {
        Bearer.tokenIn(token);
        return () -> token;
      }
      if (file == null) {
        return null;
      }
      Path path = file.toPath();
      Bearer.tokenIn(Files.readString(path));
      requirePrivate(path);
      return () -> Files.readString(path);
    } catch (IOException error) {
      throw invalid("TOKEN_FILE", "cannot read " + file + " (" + error + ")");
    } catch (IllegalArgumentException error) {
      throw invalid(token != null ? "TOKEN" : "TOKEN_FILE", error.getMessage());
    }
  }

  private static void requirePrivate(Path path) throws IOException {
    var posix = Files.getFileAttributeView(path, PosixFileAttributeView.class);
    if (posix != null
        && posix.readAttributes().permissions().stream()
            .anyMatch(permission -> permission.name().startsWith("OTHERS_"))) {
      throw new IllegalArgumentException(
          "every user of this machine can access this file; `chmod 600 %s` keeps it private"
              .formatted(path));
    }
  }

  private String get(String name) {
    String value = variables.getOrDefault(PREFIX + name, "").strip();
    return value.isEmpty() ? null : value;
  }

  private boolean flag(String name, boolean fallback) {
    String value = get(name);
    if (value == null) {
      return fallback;
    }
    return switch (value.toLowerCase(Locale.ROOT)) {
      case "1", "true", "yes", "on" -> true;
      case "0", "false", "no", "off" -> false;
      default -> throw invalid(name, "it is \"" + value + "\"; set it to true or false");
    };
  }

  private File file(String name) {
    String path = get(name);
    if (path == null) {
      return null;
    }
    String home = variables.getOrDefault("HOME", System.getProperty("user.home"));
    return path.startsWith("~/") ? new File(home, path.substring(2)) : new File(path);
  }

  private static IllegalArgumentException invalid(String name, String problem) {
    return new IllegalArgumentException(PREFIX + name + ": " + problem);
  }
}
