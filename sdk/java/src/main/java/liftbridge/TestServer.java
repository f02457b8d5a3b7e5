package liftbridge;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

/**
 * A real server for a program's tests, on Linux or macOS. It listens on free ports of loopback,
 * keeps its data in a temporary directory, and ends with this process even if that is killed.
 */
public final class TestServer implements AutoCloseable {
  private static final String VARIABLE = "LIFTBRIDGE_TEST_PROGRAM";
  private static final long START_MS = 60_000;
  private static final long STOP_MS = 10_000;
  private static final Pattern SERVING = Pattern.compile("serving clients on (\\S+) ");
  private static final Pattern NATS = Pattern.compile("NATS server listens on (\\S+)\\s");
  private static final String CONFIG =
      """
      listen: 127.0.0.1:0
      nats.embedded.config: nats.conf
      clustering.raft.bootstrap.seed: true
      cursors.stream.partitions: 1
      streams.replication.factor.cap: 1
      streams.sync.policy: never
      """;

  /**
   * Runs the server, and then removes its directory. A guard reads a pipe that only this process
   * writes. A line stops the server, and the end of the pipe kills it.
   */
  private static final String SUPERVISOR =
      """
      exec 3<&0
      "$@" 3<&- </dev/null & server=$!
      trap '' HUP INT TERM
      (while read -r line; do kill $server; done; kill -KILL $server) <&3 & guard=$!
      wait $server
      kill -KILL $guard
      wait
      rm -rf "$0"
      """;

  private final Path directory;
  private Process process;
  private String address;
  private String natsUrl;

  private TestServer(Path directory) {
    this.directory = directory;
  }

  /**
   * Starts the program that the variable {@code LIFTBRIDGE_TEST_PROGRAM} names, or else {@code
   * liftbridge} on the {@code PATH}, and waits until it is ready.
   *
   * @throws IOException if the program is missing or does not start
   */
  public static TestServer start() throws IOException, InterruptedException {
    String program = findProgram();
    var server = new TestServer(Files.createTempDirectory("liftbridge-").toAbsolutePath());
    try {
      server.launch(program);
      return server;
    } finally {
      if (server.address == null) {
        server.close();
      }
    }
  }

  private static String findProgram() throws IOException {
    String named = System.getenv().getOrDefault(VARIABLE, "");
    String name = named.isEmpty() ? "liftbridge" : named;
    String folders = name.contains("/") ? "." : System.getenv().getOrDefault("PATH", "");
    for (String folder : folders.split(":")) {
      Path path = Path.of(folder).resolve(name);
      if (Files.isRegularFile(path) && Files.isExecutable(path)) {
        return path.toAbsolutePath().toString();
      }
    }
    throw new IOException(
        "the tests need the program %s as their server, and it is not found; install it, as `pipx install .` in its repository does, or set %s to its path"
            .formatted(name, VARIABLE));
  }

  private void launch(String program) throws IOException, InterruptedException {
    Files.writeString(directory.resolve("nats.conf"), "host: 127.0.0.1\nport: -1\n");
    Files.writeString(directory.resolve("liftbridge.yaml"), CONFIG);
    Path log = directory.resolve("server.log");
    var builder =
        new ProcessBuilder("/bin/sh", "-c", SUPERVISOR, directory.toString(), program)
            .directory(directory.toFile())
            .redirectErrorStream(true)
            .redirectOutput(log.toFile());
    builder.command().addAll(List.of("--config", "liftbridge.yaml", "--data-dir", "data"));
    // These settings are meant for other servers.
    builder.environment().keySet().removeIf(name -> name.matches("LIFTBRIDGE_.*|NOTIFY_SOCKET"));
    try (var lines = Files.newInputStream(Files.createFile(log))) { // which outlives its directory
      process = builder.start();
      String output = "";
      for (long deadline = Signal.now() + START_MS; address == null; ) {
        boolean exited = process.waitFor(20, TimeUnit.MILLISECONDS);
        output += new String(lines.readAllBytes(), StandardCharsets.UTF_8);
        var serving = SERVING.matcher(output);
        var nats = NATS.matcher(output);
        if (exited || Signal.now() > deadline) {
          String what = exited ? "has exited" : "is not ready after " + START_MS / 1000 + " s";
          throw new IOException("the server for tests " + what + "; its output:\n" + output);
        } else if (serving.find() && nats.find()) {
          address = serving.group(1);
          natsUrl = nats.group(1);
        }
      }
    }
  }

  /** Returns the server's {@code HOST:PORT}. */
  public String address() {
    return address;
  }

  /** Returns the URL of the server's NATS. */
  public String natsUrl() {
    return natsUrl;
  }

  /** Returns a new client that ignores the environment. Close it before the server. */
  public Client connect() {
    return Client.builder(address).ignoreEnvironment().build();
  }

  /** Stops the server, and removes its data. */
  @Override
  public void close() {
    if (process != null) {
      try (var pipe = process.getOutputStream()) {
        pipe.write('\n');
        pipe.flush();
        process.onExit().completeOnTimeout(process, STOP_MS, TimeUnit.MILLISECONDS).join();
      } catch (IOException exited) {
        // Nobody reads the pipe, so the server has already ended.
      }
      process.onExit().join();
    }
  }
}
