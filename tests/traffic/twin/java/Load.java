import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * Serves or makes calls over HTTP/2. The first argument names the stack, and ../go/main.go describes the others and the
 * bodies. Each stack has its default windows.
 */
final class Load {
  static final int CHUNK = 64 * 1024;
  static final ExecutorService THREADS = Executors.newCachedThreadPool();

  private static final int PERIOD = 251;
  private static final byte[] PATTERN = new byte[CHUNK + PERIOD];

  static {
    for (int index = 0; index < PATTERN.length; index++) {
      PATTERN[index] = (byte) (index % PERIOD);
    }
  }

  /** Makes one call, and fails unless its response is complete. */
  interface Client {
    void call(Call call) throws Exception;
  }

  /** One call. The number is the phase of its bytes, and only the client has a pause. */
  record Call(int number, int upload, int download, int hold, int pause) {
    static Call parse(String path) {
      int[] parts = Arrays.stream(path.substring("/twin/".length()).split("-")).mapToInt(Integer::parseInt).toArray();
      return new Call(parts[0], parts[1], parts[2], parts[3], 0);
    }

    String path() {
      return "/twin/" + number + "-" + upload + "-" + download + "-" + hold;
    }

    void send(OutputStream body) throws IOException {
      write(body, upload);
    }

    void receive(InputStream body) throws IOException {
      verify(body, download);
    }

    void handle(InputStream request, OutputStream response) throws IOException {
      System.out.println("request " + path());

      sleep(hold);
      verify(request, upload);
      write(response, download);
    }

    private void write(OutputStream body, int length) throws IOException {
      for (int offset = 0; offset < length; offset += CHUNK) {
        if (offset > 0) {
          sleep(pause);
        }
        body.write(PATTERN, (number + offset) % PERIOD, Math.min(CHUNK, length - offset));
      }
    }

    private void verify(InputStream body, int length) throws IOException {
      for (int offset = 0; offset < length; offset += CHUNK) {
        if (offset > 0) {
          sleep(pause);
        }

        int size = Math.min(CHUNK, length - offset);
        int start = (number + offset) % PERIOD;
        byte[] part = body.readNBytes(size);
        if (!Arrays.equals(part, 0, part.length, PATTERN, start, start + size)) {
          throw new IOException("wrong or missing bytes after " + offset);
        }
      }

      if (body.read() != -1) {
        throw new IOException("the body is too long");
      }
    }
  }

  public static void main(String[] arguments) {
    try {
      String[] parts = arguments[3].split(":");
      var address = new InetSocketAddress(parts[0], Integer.parseInt(parts[1]));

      if (arguments[1].equals("serve")) {
        serve(arguments[0], address);
        Thread.currentThread().join();
      }
      run(connect(arguments[0], address), Arrays.stream(arguments).skip(4).mapToInt(Integer::parseInt).toArray());
    } catch (Exception error) {
      // The stacks' threads would keep the process alive.
      System.err.println("a call has failed: " + error);
      System.exit(1);
    }
    System.exit(0);
  }

  static String url(InetSocketAddress address, Call call) {
    return "http://" + address.getHostString() + ":" + address.getPort() + call.path();
  }

  private static void serve(String stack, InetSocketAddress address) throws Exception {
    switch (stack) {
      case "Tomcat" -> TomcatStack.serve(address);
      case "Jetty" -> JettyStack.serve(address);
      case "Netty" -> NettyStack.serve(address);
      default -> throw new IllegalArgumentException(stack + " is no server");
    }
  }

  private static Client connect(String stack, InetSocketAddress address) throws Exception {
    return switch (stack) {
      case "Jetty" -> JettyStack.connect(address);
      case "Netty" -> NettyStack.connect(address);
      case "OkHttp" -> OkHttpStack.connect(address);
      default -> throw new IllegalArgumentException(stack + " is no client");
    };
  }

  private static void run(Client client, int[] numbers) throws Exception {
    int rounds = numbers[0];
    int calls = numbers[1];
    int warmUps = numbers[6];
    for (int number = 0; number < warmUps; number++) {
      client.call(new Call(number, numbers[2], numbers[3], 0, 0));
    }

    for (int round = 0; round < rounds; round++) {
      var results = new ArrayList<Future<Void>>();
      for (int number = 0; number < calls; number++) {
        var call = new Call(number, numbers[2], numbers[3], numbers[4], numbers[5]);
        Callable<Void> calling = () -> {
          client.call(call);
          return null;
        };
        results.add(THREADS.submit(calling));
      }

      for (Future<Void> result : results) {
        result.get();
      }
    }
  }

  private static void sleep(int milliseconds) throws IOException {
    try {
      Thread.sleep(milliseconds);
    } catch (InterruptedException error) {
      throw new IOException(error);
    }
  }
}
