package liftbridge;

import io.grpc.HandlerRegistry;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerMethodDefinition;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.stream.Stream;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.QueueGrpc;

/** A server on loopback whose side of each call the test plays. */
final class FakeServer extends HandlerRegistry implements AutoCloseable {
  /** An accepted call. An empty request stands for the end of the client's side. */
  record Peer<Q, R>(ServerCall<Q, R> call, Metadata headers, BlockingQueue<Optional<Q>> requests) {
    /** Returns the next request, or null if the client has closed its side. */
    Q take() throws InterruptedException {
      return requests.take().orElse(null);
    }

    void send(R response) {
      call.sendMessage(response);
    }

    void end() {
      call.close(Status.OK, new Metadata());
    }

    void fail(Status status, Reason reason) {
      var trailers = new Metadata();
      trailers.put(Call.key("liftbridge-reason"), reason.name());
      call.close(status, trailers);
    }
  }

  private final Map<String, BlockingQueue<Peer<?, ?>>> calls = new ConcurrentHashMap<>();
  private final Server server;

  FakeServer() throws IOException {
    var address = new InetSocketAddress("127.0.0.1", 0);
    server = NettyServerBuilder.forAddress(address).fallbackHandlerRegistry(this).build().start();
  }

  String address() {
    return "127.0.0.1:" + server.getPort();
  }

  @SuppressWarnings("unchecked") // each queue has the calls of one method
  <Q, R> Peer<Q, R> accept(MethodDescriptor<Q, R> method) throws InterruptedException {
    return (Peer<Q, R>) callsOf(method).take();
  }

  private BlockingQueue<Peer<?, ?>> callsOf(MethodDescriptor<?, ?> method) {
    return calls.computeIfAbsent(method.getFullMethodName(), name -> new LinkedBlockingQueue<>());
  }

  @Override
  public ServerMethodDefinition<?, ?> lookupMethod(String name, String authority) {
    return define(
        Stream.of(APIGrpc.getServiceDescriptor(), QueueGrpc.getServiceDescriptor())
            .flatMap(service -> service.getMethods().stream())
            .filter(method -> method.getFullMethodName().equals(name))
            .findAny()
            .orElseThrow());
  }

  private <Q, R> ServerMethodDefinition<Q, R> define(MethodDescriptor<Q, R> method) {
    return ServerMethodDefinition.create(
        method,
        (call, headers) -> {
          Peer<Q, R> peer = new Peer<>(call, headers, new LinkedBlockingQueue<>());
          call.sendHeaders(new Metadata());
          call.request(Integer.MAX_VALUE);
          callsOf(method).add(peer);
          return new ServerCall.Listener<Q>() {
            @Override
            public void onMessage(Q request) {
              peer.requests.add(Optional.of(request));
            }

            @Override
            public void onHalfClose() {
              peer.requests.add(Optional.empty());
            }
          };
        });
  }

  @Override
  public void close() {
    server.shutdownNow();
  }
}
