package liftbridge;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

/** What a client makes of its arguments and variables. None of these clients connects. */
class SettingsTest {
  private static Map<String, String> variables(String... assignments) {
    return Stream.of(assignments)
        .map(assignment -> assignment.split("=", 2))
        .collect(Collectors.toMap(pair -> "LIFTBRIDGE_CLIENT_" + pair[0], pair -> pair[1]));
  }

  private static String firstAddress(Client.Builder builder) {
    try (Client client = builder.build()) {
      return client.channel().authority();
    }
  }

  private static String refusal(Executable action) {
    return assertThrows(IllegalArgumentException.class, action).getMessage();
  }

  @Test
  void listOfAddressesMayHaveBlanksAndEmptyItems() {
    assertEquals(
        List.of(new Address("one", 1), new Address("::1", 2)),
        Address.parseAll(" one:1,, [::1]:2,"));
  }

  @ParameterizedTest
  @ValueSource(strings = {"", ",", "host", ":1", "host:0", "host:65536", "http://host:1", "a b:1"})
  void malformedAddressIsRefused(String address) {
    assertTrue(refusal(() -> Client.builder(address)).contains("host:port"));
  }

  @Test
  void argumentWinsOverVariableWhichWinsOverDefault() {
    var set = variables("SERVER=[::1]:1,127.0.0.1:2");
    assertEquals("127.0.0.1:3", firstAddress(new Client.Builder(set, "127.0.0.1:3")));
    assertEquals("[::1]:1", firstAddress(new Client.Builder(set)));
    assertEquals("127.0.0.1:9292", firstAddress(new Client.Builder(set).ignoreEnvironment()));
    assertEquals("127.0.0.1:9292", firstAddress(new Client.Builder(variables("SERVER= "))));
  }

  @ParameterizedTest
  @CsvSource({
    "SERVER=host, host:port",
    "SERVER=my_host:1, underscores",
    "CONTEXT=production, set LIFTBRIDGE_CLIENT_SERVER",
    "TLS=maybe, true or false",
    "TLS_KEY=pom.xml, needs a certificate",
    "TLS_CA=missing.pem, missing.pem",
    "TLS_CA=pom.xml, PEM",
    "TLS_CERT=pom.xml, PKCS #8",
    "TOKEN_FILE=missing.token, missing.token",
    "TOKEN=\"secret\", without quotes"
  })
  void variableThatCannotWorkIsRefused(String assignment, String advice) {
    String message = refusal(new Client.Builder(variables(assignment))::build);
    assertTrue(message.contains(advice), message);
    assertFalse(message.contains("secret"), message);
  }

  @Test
  void tlsCanBeTurnedOffDespiteItsFiles() {
    assertNull(new Environment(variables("TLS=Off", "TLS_CA=missing.pem")).tls());
  }

  @Test
  void tokenIsTheFirstLineThatIsNotBlank() {
    assertEquals("joe:pass word", Bearer.tokenIn("\uFEFF\r\n joe:pass word\r\n# until May\n"));
  }

  @Test
  void tokenFileIsReadAgainAndMustBePrivate(@TempDir Path directory) throws Exception {
    Path file = Files.writeString(directory.resolve("token"), "first\n");
    var environment = new Environment(variables("TOKEN_FILE=" + file));
    Files.setPosixFilePermissions(file, PosixFilePermissions.fromString("rw-r--r--"));
    assertTrue(refusal(environment::token).contains("chmod 600"));
    Files.setPosixFilePermissions(file, PosixFilePermissions.fromString("rw-r-----"));
    var source = environment.token();
    Files.writeString(file, "second\n");
    assertEquals("second\n", source.call());
    assertEquals(
        "own", new Environment(variables("TOKEN=own", "TOKEN_FILE=" + file)).token().call());
  }

  @Test
  void tokenNeedsTlsExceptOnLoopback() {
    var token = variables("TOKEN=secret");
    new Client.Builder(token, "127.0.0.2:1,LOCALHOST:1,[0:0:0:0:0:0:0:1]:1").build().close();
    var remote = new Client.Builder(token, "127.0.0.1:1", "liftbridge.invalid:1");
    assertTrue(refusal(remote::build).contains("needs TLS"));
    remote.tls().build().close();
  }

  @Test
  void argumentThatCannotWorkIsRefused() {
    try (Client client = new Client.Builder(Map.of(), "127.0.0.1:1").build()) {
      refusal(() -> client.producer(""));
      refusal(() -> client.producer("\uD800"));
      refusal(() -> client.subscription("orders", -1));
      refusal(() -> client.member("billing"));
      refusal(() -> client.worker("", "orders"));
      assertThrows(NullPointerException.class, () -> client.worker("a", "orders").start(null));
    }
  }

  @Test
  void messageTakesNullAsEmptyAndCopiesItsArrays() {
    byte[] value = {'a'};
    var message = Message.of(null, value);
    value[0] = message.value()[0] = 'b';
    assertEquals(Message.of("", "a"), message);
    assertEquals(Message.of("", ""), Message.of((String) null, null));
  }
}
