import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.time.Duration;
import java.util.List;
import okhttp3.MediaType;
import okhttp3.OkHttpClient;
import okhttp3.Protocol;
import okhttp3.Request;
import okhttp3.RequestBody;
import okhttp3.Response;
import okio.BufferedSink;

/** OkHttp as a client. */
final class OkHttpStack {
  static Load.Client connect(InetSocketAddress address) {
    OkHttpClient client = new OkHttpClient.Builder()
        .protocols(List.of(Protocol.H2_PRIOR_KNOWLEDGE))
        .proxy(Proxy.NO_PROXY)
        .readTimeout(Duration.ZERO)
        .writeTimeout(Duration.ZERO)
        .build();

    return call -> {
      var body = new RequestBody() {
        @Override
        public MediaType contentType() {
          return null;
        }

        @Override
        public void writeTo(BufferedSink sink) throws IOException {
          call.send(sink.outputStream());
        }
      };

      Request request = new Request.Builder().url(Load.url(address, call)).post(body).build();
      try (Response response = client.newCall(request).execute()) {
        call.receive(response.body().byteStream());
      }
    };
  }
}
