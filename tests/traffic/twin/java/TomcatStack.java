import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.InetSocketAddress;
import org.apache.catalina.Context;
import org.apache.catalina.LifecycleException;
import org.apache.catalina.connector.Connector;
import org.apache.catalina.startup.Tomcat;
import org.apache.coyote.http2.Http2Protocol;

/** Tomcat as a server. It writes into the working directory. */
final class TomcatStack {
  private static final class Handler extends HttpServlet {
    private static final long serialVersionUID = 1;

    @Override
    protected void doPost(HttpServletRequest request, HttpServletResponse response) throws IOException {
      var body = new ByteArrayOutputStream();
      Load.Call.parse(request.getRequestURI()).handle(request.getInputStream(), body);

      // In one write, so that Tomcat has a frame ready at the moment when a window widens.
      response.setContentLength(body.size());
      body.writeTo(response.getOutputStream());
    }
  }

  static void serve(InetSocketAddress address) throws LifecycleException {
    var http2 = new Http2Protocol();
    // By default 20 streams of a connection run, and the unread uploads of the others use up its window.
    http2.setMaxConcurrentStreamExecution(Integer.MAX_VALUE);
    // By default it closes a connection for a few small frames, which concurrent uploads of Go send also directly.
    http2.setOverheadDataThreshold(0);

    var connector = new Connector();
    connector.setProperty("address", address.getHostString());
    connector.setPort(address.getPort());
    connector.addUpgradeProtocol(http2);

    var tomcat = new Tomcat();
    tomcat.setConnector(connector);
    Context context = tomcat.addContext("", null);
    Tomcat.addServlet(context, "load", new Handler()).addMapping("/*");
    tomcat.start();
  }
}
