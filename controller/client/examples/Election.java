// Leader election on Java's standard library, for Linux. docs/guides/any-language.md explains each step.
//
//   HOLDFAST_CONTROLLER=http://127.0.0.1:7101 java Election.java leader 10.0.0.1:8080

import java.net.URI;
import java.net.http.*;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.regex.Pattern;

public class Election {
    /** The leader's job. It must return when {@code stop} opens. */
    static void work(long token) throws Exception {
        System.out.println("leading with token " + token);
        stop.await();
        System.out.println("stopped");
    }

    /** A response, and when its request was sent. A number that the body lacks is zero. */
    record Reply(int status, String body, long sent) {
        long get(String field) {
            var match = Pattern.compile("\"" + field + "\"\\s*:\\s*(\\d+)").matcher(body);
            return match.find() ? Long.parseLong(match.group(1)) : 0;
        }
        long left(String field) throws Exception { return sent + get(field) - now(); }
    }

    static final HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    static final List<String> urls = Arrays.asList(System.getenv("HOLDFAST_CONTROLLER").split(","));
    static final HttpRequest.Builder headers = HttpRequest.newBuilder().headers("content-type", "application/json",
        "x-holdfast-managed", "true", "x-holdfast-claim", UUID.randomUUID().toString(),
        "authorization", "Bearer " + System.getenv().getOrDefault("HOLDFAST_TOKEN", ""));
    static final ExecutorService threads = Executors.newCachedThreadPool();
    static final CountDownLatch stop = new CountDownLatch(1);
    static volatile Reply lease;

    /** Returns milliseconds of CLOCK_BOOTTIME. System.nanoTime stops while the machine is suspended. */
    static long now() throws Exception {
        return (long) (1000 * Double.parseDouble(Files.readString(Path.of("/proc/uptime")).split(" ")[0]));
    }

    static String quote(String text) { return '"' + text.replace("\\", "\\\\").replace("\"", "\\\"") + '"'; }

    /** Sends one request. Unless the cluster decides it, the status is 0 and the next call goes to the next URL. */
    static Reply call(String route, int timeoutS, String fields) throws Exception {
        var request = headers.copy().uri(URI.create(urls.get(0) + "/ctrl/key/" + route))
            .POST(HttpRequest.BodyPublishers.ofString("{" + fields + "}")).build();
        long sent = now();
        var pending = http.sendAsync(request, HttpResponse.BodyHandlers.ofString());
        try {
            var response = pending.get(timeoutS, TimeUnit.SECONDS); // HttpRequest.timeout does not cover the body.
            var cluster = response.headers().firstValue("x-holdfast-cluster");
            if (cluster.isPresent() && Set.of(200, 409, 410).contains(response.statusCode())) {
                headers.setHeader("x-holdfast-cluster", cluster.get());
                return new Reply(response.statusCode(), response.body(), sent);
            }
            System.err.println(response + " " + response.body());
        } catch (ExecutionException | TimeoutException error) {
            pending.cancel(true);
            System.err.println(request + ": " + error);
        }
        Collections.rotate(urls, -1);
        Thread.sleep(100);
        return new Reply(0, "", 0);
    }

    /** Stops the work at the soft deadline. Ends the process a second before the hard one, or if this thread fails. */
    static Void watchdog() throws Exception {
        try {
            for (; lease.left("hard_in_ms") > 1000; Thread.sleep(20)) if (lease.left("soft_in_ms") <= 0) stop.countDown();
            threads.execute(() -> System.err.println("ending the process, because the key is lost"));
            Thread.sleep(100); // Neither a full pipe nor a shutdown hook may delay the exit.
            return null;
        } finally { Runtime.getRuntime().halt(1); }
    }

    public static void main(String[] args) throws Exception {
        if (args.length != 2) throw new IllegalArgumentException("usage: Election KEY ADDRESS");
        String name = "\"name\":" + quote(args[0]);
        String request = name + ",\"holder\":" + quote(args[1]) + ",\"ttl_ms\":15000,\"wait_ms\":5000";
        long token = 0;
        while (token == 0) token = call("acquire", 7, request).get("token");
        String held = name + ",\"token\":" + token;
        var released = new CompletableFuture<Void>();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> { stop.countDown(); released.join(); }));
        try {
            Future<?> working = null;
            for (long pause = 0; !stop.await(pause, TimeUnit.MILLISECONDS); ) {
                Reply reply = call("renew", 2, held);
                if (reply.status() > 200) { stop.countDown(); System.err.println(reply.body()); }
                if (reply.left("soft_in_ms") > 0) lease = reply;
                if (lease != null && working == null) { // The first renewal starts the work.
                    threads.submit(Election::watchdog);
                    working = threads.submit(() -> {
                        try { work(reply.get("token")); return null; } finally { stop.countDown(); }
                    });
                }
                pause = reply.left("renew_in_ms");
            }
            try { if (working != null) working.get(); } catch (ExecutionException error) { error.printStackTrace(); }
            for (int left = urls.size(); left > 0 && call("release", 2, held).status() == 0; ) left--;
        } finally { released.complete(null); }
        System.exit(1); // After SIGTERM, the status is the JVM's usual 143.
    }
}
