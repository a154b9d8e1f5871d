import java.io.IOException;
import java.io.OutputStream;
import java.net.InetSocketAddress;
import org.eclipse.jetty.client.HttpClient;
import org.eclipse.jetty.client.InputStreamResponseListener;
import org.eclipse.jetty.client.OutputStreamRequestContent;
import org.eclipse.jetty.http2.client.HTTP2Client;
import org.eclipse.jetty.http2.client.transport.HttpClientTransportOverHTTP2;
import org.eclipse.jetty.http2.server.HTTP2CServerConnectionFactory;
import org.eclipse.jetty.io.Content;
import org.eclipse.jetty.server.Handler;
import org.eclipse.jetty.server.HttpConfiguration;
import org.eclipse.jetty.server.Request;
import org.eclipse.jetty.server.Response;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.server.ServerConnector;
import org.eclipse.jetty.util.Callback;
import org.eclipse.jetty.util.thread.QueuedThreadPool;

/** Jetty as a server and as a client. */
final class JettyStack {
  /** Each call blocks a thread. */
  private static final int THREADS = 1000;

  static void serve(InetSocketAddress address) throws Exception {
    var server = new Server(new QueuedThreadPool(THREADS));
    var connector = new ServerConnector(server, new HTTP2CServerConnectionFactory(new HttpConfiguration()));
    connector.setHost(address.getHostString());
    connector.setPort(address.getPort());
    server.addConnector(connector);

    server.setHandler(new Handler.Abstract() {
      @Override
      public boolean handle(Request request, Response response, Callback callback) throws IOException {
        Load.Call call = Load.Call.parse(request.getHttpURI().getPath());
        call.handle(Content.Source.asInputStream(request), Content.Sink.asOutputStream(response));
        callback.succeeded();
        return true;
      }
    });
    server.start();
  }

  static Load.Client connect(InetSocketAddress address) throws Exception {
    var client = new HttpClient(new HttpClientTransportOverHTTP2(new HTTP2Client()));
    client.start();

    return call -> {
      var content = new OutputStreamRequestContent();
      var response = new InputStreamResponseListener();
      client.POST(Load.url(address, call)).body(content).send(response);

      try (OutputStream body = content.getOutputStream()) {
        call.send(body);
      }
      call.receive(response.getInputStream());
    };
  }
}
