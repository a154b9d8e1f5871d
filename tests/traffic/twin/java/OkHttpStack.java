import java.io.ByteArrayOutputStream;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.time.Duration;
import java.util.List;
import okhttp3.OkHttpClient;
import okhttp3.Protocol;
import okhttp3.Request;
import okhttp3.RequestBody;
import okhttp3.Response;

/** OkHttp as a client. */
final class OkHttpStack {
  static Load.Client connect(InetSocketAddress address) {
    OkHttpClient client = new OkHttpClient.Builder()
        .protocols(List.of(Protocol.H2_PRIOR_KNOWLEDGE))
        .proxy(Proxy.NO_PROXY)
        // A retry would hide a reset.
        .retryOnConnectionFailure(false)
        .readTimeout(Duration.ZERO)
        .writeTimeout(Duration.ZERO)
        .build();

    return call -> {
      var bytes = new ByteArrayOutputStream();
      call.send(bytes);
      RequestBody body = RequestBody.create(bytes.toByteArray());

      Request request = new Request.Builder().url(Load.url(address, call)).post(body).build();
      try (Response response = client.newCall(request).execute()) {
        call.receive(response.body().byteStream());
      }
    };
  }
}
