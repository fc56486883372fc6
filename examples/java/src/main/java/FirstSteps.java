import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.Duration;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.net.URLDecoder;
import java.net.URLEncoder;
import java.util.HashMap;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import rendezvous.v1.BranchSpec;
import rendezvous.v1.CloseBranchRequest;
import rendezvous.v1.CloseSpec;
import rendezvous.v1.MetadataServiceGrpc;
import rendezvous.v1.MetadataServiceGrpc.MetadataServiceBlockingStub;
import rendezvous.v1.RegisterBranchRequest;
import rendezvous.v1.WaitRequestRequest;
import rendezvous.v1.WaitRequestResponse;

/**
 * Registers a write in Europe, and waits in the US until the data has arrived there.
 *
 * <p>Start {@code rendezvous dev} in another terminal, and then this program.
 */
public final class FirstSteps {
  private static final Metadata.Key<String> RETRYABLE =
      Metadata.Key.of("rendezvous-retryable", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> RETRY_AFTER_MS =
      Metadata.Key.of("rendezvous-detail-retry_after_ms", Metadata.ASCII_STRING_MARSHALLER);

  public static void main(String[] arguments) {
    ManagedChannel eu = connect(System.getenv().getOrDefault("EU_NODE", "127.0.0.1:7600"));
    ManagedChannel us = connect(System.getenv().getOrDefault("US_NODE", "127.0.0.1:7610"));
    try {
      String branchId = "post-" + UUID.randomUUID();
      String notification = writePost(eu, branchId);
      System.out.println("notification:    " + notification);

      // In production, a monitor closes the branch when it sees the data in the US.
      CompletableFuture<Void> arrival =
          CompletableFuture.runAsync(
              () -> closeBranch(eu, branchId), CompletableFuture.delayedExecutor(1, SECONDS));
      readPost(us, notification);
      arrival.join();
    } finally {
      eu.shutdown();
      us.shutdown();
    }
  }

  /** Registers a write, and returns the context that travels with the notification. */
  private static String writePost(ManagedChannel eu, String branchId) {
    // The ids are chosen here and not by the node, so every attempt registers the same branch.
    var request =
        RegisterBranchRequest.newBuilder()
            .setRequestId("request:" + UUID.randomUUID())
            .setBranch(
                BranchSpec.newBuilder()
                    .setBranchId(branchId)
                    .setService("post-storage")
                    .addRegions("eu")
                    .addRegions("us"))
            .build();
    var node = stub(eu);
    var answer = retry(node, () -> node.registerBranch(request));
    // Write the data to the datastore here.
    String context =
        "1;r=" + URLEncoder.encode(answer.getRequestId(), UTF_8) + ";v=" + answer.getRevision();
    long cluster = answer.getClusterIdentity();
    return cluster == 0 ? context : context + String.format(";c=%016x", cluster);
  }

  /** Waits until the writes of the notification's request are visible in the US. */
  private static void readPost(ManagedChannel us, String notification) {
    WaitRequestRequest.Builder wait = parseContext(notification);
    wait.getScopeBuilder().addServices("post-storage").setRegion("us");
    var node = stub(us);

    var look = wait.clone().setLookOnce(true).build();
    var result = retry(node, () -> node.waitRequest(look));
    System.out.println("without waiting: visible = " + isVisible(result));

    var tenSeconds = wait.setTimeout(Duration.newBuilder().setSeconds(10)).build();
    result = retry(node, () -> node.waitRequest(tenSeconds));
    System.out.println("after the wait:  visible = " + isVisible(result));
  }

  /** Returns whether it is safe to read after a wait. A timeout is not an error. */
  private static boolean isVisible(WaitRequestResponse result) {
    // A mistyped name matches no write, so the wait succeeds without protecting the read.
    if (result.getUnannouncedCount() > 0) {
      var name = result.getUnannounced(0);
      String unknown = name.getRegion().isEmpty() ? name.getService() : name.getRegion();
      throw new IllegalStateException(
          String.format(
              "unknown name \"%s\"; the nearest known name is \"%s\"", unknown, name.getNearest()));
    }
    return !result.getTimedOut();
  }

  private static void closeBranch(ManagedChannel eu, String branchId) {
    var arrived = CloseSpec.newBuilder().setBranchId(branchId).setRegion("us");
    var request = CloseBranchRequest.newBuilder().setClose(arrived).build();
    var node = stub(eu);
    retry(node, () -> node.closeBranch(request));
  }

  /**
   * Returns the wait for a service that a context asks for. Every field except the zone matters: a
   * wait that ignores one of them may end too early.
   */
  private static WaitRequestRequest.Builder parseContext(String text) {
    if (!text.startsWith("1;")) {
      throw new IllegalArgumentException("not a context: " + text);
    }
    Map<String, String> fields = new HashMap<>();
    for (String field : text.substring(2).split(";")) {
      String[] parts = field.split("=", 2);
      fields.put(parts[0], URLDecoder.decode(parts[1], UTF_8));
    }
    var wait =
        WaitRequestRequest.newBuilder()
            .setRequestId(fields.get("r"))
            .setMinRevision(Long.parseLong(fields.getOrDefault("v", "0")))
            .setClusterIdentity(Long.parseUnsignedLong(fields.getOrDefault("c", "0"), 16));
    if (fields.containsKey("q")) { // branches whose registration was not confirmed yet
      for (String branchId : fields.get("q").split(",")) {
        wait.addRequiredBranches(branchId);
      }
    }
    return wait;
  }

  /** Returns a channel to one node. It connects when a call first needs it. */
  private static ManagedChannel connect(String address) {
    return ManagedChannelBuilder.forTarget(address)
        .usePlaintext()
        // A firewall may forget a connection silently. Without pings, a wait would never notice.
        .keepAliveTime(10, SECONDS)
        .keepAliveTimeout(5, SECONDS)
        .build();
  }

  /** Returns a stub whose calls have 30 seconds together, including their retries. */
  private static MetadataServiceBlockingStub stub(ManagedChannel channel) {
    return MetadataServiceGrpc.newBlockingStub(channel).withDeadlineAfter(30, SECONDS);
  }

  /** Repeats a call with the same ids, until it succeeds, a retry cannot help, or time is up. */
  private static <T> T retry(MetadataServiceBlockingStub node, Supplier<T> call) {
    for (long pauseMillis = 100; ; pauseMillis = Math.min(2 * pauseMillis, 1_000)) {
      try {
        return call.get();
      } catch (StatusRuntimeException error) {
        pauseMillis = Math.max(pauseMillis, requestedPauseMillis(error));
        long leftMillis = node.getCallOptions().getDeadline().timeRemaining(MILLISECONDS);
        boolean isLate = leftMillis < pauseMillis;
        if (isLate || Context.current().isCancelled() || !isRetryable(error)) {
          throw error;
        }
        pause(pauseMillis);
      }
    }
  }

  /** Returns the pause that an overloaded cluster asks for, or 0. */
  private static long requestedPauseMillis(StatusRuntimeException error) {
    Metadata trailers = error.getTrailers();
    String text = trailers == null ? null : trailers.get(RETRY_AFTER_MS);
    return text != null && text.matches("[0-9]{1,9}") ? Long.parseLong(text) : 0;
  }

  /** Returns whether the same call may succeed later. */
  private static boolean isRetryable(StatusRuntimeException error) {
    Metadata trailers = error.getTrailers();
    if (trailers != null && trailers.containsKey(RETRYABLE)) {
      return trailers.get(RETRYABLE).equals("true");
    }
    // No node has answered. One that shuts down, for example, ends its newest calls with CANCELLED.
    // The write may have happened, but with the same ids, a retry is safe.
    Status.Code code = error.getStatus().getCode();
    return code != Status.Code.UNAUTHENTICATED
        && code != Status.Code.PERMISSION_DENIED
        && code != Status.Code.UNIMPLEMENTED;
  }

  private static void pause(long millis) {
    try {
      Thread.sleep(millis);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
      throw new IllegalStateException("interrupted before a retry", interrupted);
    }
  }
}
