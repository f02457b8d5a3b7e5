package liftbridge;

import java.net.InetAddress;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.UnknownHostException;
import java.util.List;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** The address of a server. An IPv6 host has no brackets. */
record Address(String host, int port) {
  private static final Pattern FORM = Pattern.compile("\\[?([^\\s/\\[\\]]+)]?:(\\d{1,5})");
  private static final Pattern LOOPBACK =
      Pattern.compile("(?i)localhost|127(\\.(25[0-5]|2[0-4]\\d|1?\\d?\\d)){3}");

  /** Parses addresses with commas between them, of which there must be at least one. */
  static List<Address> parseAll(String list) {
    var items = Stream.of(list.split(",")).map(String::strip).filter(item -> !item.isEmpty());
    List<Address> addresses = items.map(Address::parse).toList();
    if (addresses.isEmpty()) {
      throw invalid(list);
    }
    return addresses;
  }

  private static Address parse(String text) {
    var parts = FORM.matcher(text);
    int port = parts.matches() ? Integer.parseInt(parts.group(2)) : 0;
    if (port < 1 || port > 65_535) {
      throw invalid(text);
    }
    try {
      new URI(null, null, parts.group(1), port, null, null, null); // as gRPC checks it
    } catch (URISyntaxException error) {
      throw new IllegalArgumentException(
          "the host of \"%s\" is not valid in Java; use an IP address, or a name without underscores"
              .formatted(text),
          error);
    }
    return new Address(parts.group(1), port);
  }

  private static IllegalArgumentException invalid(String text) {
    return new IllegalArgumentException(
        "the address \"" + text + "\" is not of the form host:port, such as 127.0.0.1:9292");
  }

  /** Never looks a name up, because the answer could be another one when the client connects. */
  boolean isLoopback() {
    try {
      return host.contains(":")
          ? InetAddress.getByName("[" + host + "]").isLoopbackAddress()
          : LOOPBACK.matcher(host).matches();
    } catch (UnknownHostException malformed) {
      return false;
    }
  }

  @Override
  public String toString() {
    return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
  }
}
