import io.netty.bootstrap.Bootstrap;
import io.netty.bootstrap.ServerBootstrap;
import io.netty.buffer.ByteBufUtil;
import io.netty.buffer.Unpooled;
import io.netty.channel.Channel;
import io.netty.channel.ChannelHandlerContext;
import io.netty.channel.ChannelInboundHandlerAdapter;
import io.netty.channel.ChannelInitializer;
import io.netty.channel.EventLoopGroup;
import io.netty.channel.MultiThreadIoEventLoopGroup;
import io.netty.channel.SimpleChannelInboundHandler;
import io.netty.channel.nio.NioIoHandler;
import io.netty.channel.socket.nio.NioServerSocketChannel;
import io.netty.channel.socket.nio.NioSocketChannel;
import io.netty.handler.codec.http2.DefaultHttp2DataFrame;
import io.netty.handler.codec.http2.DefaultHttp2Headers;
import io.netty.handler.codec.http2.DefaultHttp2HeadersFrame;
import io.netty.handler.codec.http2.Http2DataFrame;
import io.netty.handler.codec.http2.Http2FrameCodecBuilder;
import io.netty.handler.codec.http2.Http2Headers;
import io.netty.handler.codec.http2.Http2HeadersFrame;
import io.netty.handler.codec.http2.Http2MultiplexHandler;
import io.netty.handler.codec.http2.Http2StreamChannelBootstrap;
import io.netty.handler.codec.http2.Http2StreamFrame;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Consumer;

/** Netty as a server and as a client. */
final class NettyStack {
  private static final EventLoopGroup LOOP = new MultiThreadIoEventLoopGroup(1, NioIoHandler.newFactory());

  /** One stream, with blocking reads and writes. Netty opens its window only for what it was requested to read. */
  private static final class Stream extends SimpleChannelInboundHandler<Http2StreamFrame> {
    private static final Object END = new Object();
    private static final Object CLOSED = new Object();

    /** Headers, the bytes of DATA frames, and the two markers. */
    private final BlockingQueue<Object> arrived = new LinkedBlockingQueue<>();
    private final Channel channel;

    Stream(Channel channel) {
      this.channel = channel;
      channel.config().setAutoRead(false);
    }

    @Override
    protected void channelRead0(ChannelHandlerContext context, Http2StreamFrame frame) {
      if (frame instanceof Http2HeadersFrame head) {
        arrived.add(head.headers());
        if (head.isEndStream()) {
          arrived.add(END);
        }
      } else if (frame instanceof Http2DataFrame data) {
        arrived.add(ByteBuffer.wrap(ByteBufUtil.getBytes(data.content())));
        if (data.isEndStream()) {
          arrived.add(END);
        }
      }
    }

    @Override
    public void channelInactive(ChannelHandlerContext context) {
      arrived.add(CLOSED);
    }

    Object next() throws IOException {
      if (arrived.isEmpty()) {
        channel.read();
      }

      try {
        Object next = arrived.take();
        if (next == CLOSED) {
          throw new IOException("the stream has closed before its end");
        }
        return next;
      } catch (InterruptedException error) {
        throw new IOException(error);
      }
    }

    void send(Http2StreamFrame frame) {
      channel.writeAndFlush(frame).syncUninterruptibly();
    }

    InputStream input() {
      return new InputStream() {
        private ByteBuffer unread = ByteBuffer.allocate(0);

        @Override
        public int read() throws IOException {
          var single = new byte[1];
          return read(single, 0, 1) == -1 ? -1 : single[0] & 0xff;
        }

        @Override
        public int read(byte[] space, int offset, int length) throws IOException {
          while (length > 0 && !unread.hasRemaining()) {
            if (!(next() instanceof ByteBuffer data)) {
              return -1;
            }
            unread = data;
          }

          int count = Math.min(length, unread.remaining());
          unread.get(space, offset, count);
          return count;
        }
      };
    }

    OutputStream output() {
      return new OutputStream() {
        @Override
        public void write(int single) {
          write(new byte[] {(byte) single}, 0, 1);
        }

        @Override
        public void write(byte[] data, int offset, int length) {
          send(new DefaultHttp2DataFrame(Unpooled.wrappedBuffer(data, offset, length)));
        }
      };
    }
  }

  static void serve(InetSocketAddress address) {
    Consumer<Channel> acceptStream = channel -> {
      var stream = new Stream(channel);
      channel.pipeline().addLast(stream);
      Load.THREADS.execute(() -> handle(stream));
    };
    Consumer<Channel> accept = channel -> channel.pipeline()
        .addLast(Http2FrameCodecBuilder.forServer().build(), new Http2MultiplexHandler(initializer(acceptStream)));

    var bootstrap = new ServerBootstrap().group(LOOP).channel(NioServerSocketChannel.class);
    bootstrap.childHandler(initializer(accept)).bind(address).syncUninterruptibly();
  }

  static Load.Client connect(InetSocketAddress address) {
    // Without this, a stream beyond the server's limit fails instead of waiting.
    var codec = Http2FrameCodecBuilder.forClient().encoderEnforceMaxConcurrentStreams(true).build();
    Consumer<Channel> prepare =
        channel -> channel.pipeline().addLast(codec, new Http2MultiplexHandler(new ChannelInboundHandlerAdapter()));
    var bootstrap = new Bootstrap().group(LOOP).channel(NioSocketChannel.class).handler(initializer(prepare));
    Channel connection = bootstrap.connect(address).syncUninterruptibly().channel();

    return call -> {
      Channel channel = new Http2StreamChannelBootstrap(connection).open().sync().getNow();
      var stream = new Stream(channel);
      channel.pipeline().addLast(stream);

      Http2Headers head = new DefaultHttp2Headers().method("POST").scheme("http").authority("api").path(call.path());
      stream.send(new DefaultHttp2HeadersFrame(head));
      call.send(stream.output());
      stream.send(new DefaultHttp2DataFrame(true));

      // The response's head. The body of an error fails the comparison.
      stream.next();
      call.receive(stream.input());
    };
  }

  private static void handle(Stream stream) {
    try {
      Load.Call call = Load.Call.parse(((Http2Headers) stream.next()).path().toString());
      stream.send(new DefaultHttp2HeadersFrame(new DefaultHttp2Headers().status("200")));
      call.handle(stream.input(), stream.output());
      stream.send(new DefaultHttp2DataFrame(true));
    } catch (Exception error) {
      // The client sees a reset.
      stream.channel.close();
    }
  }

  private static ChannelInitializer<Channel> initializer(Consumer<Channel> prepare) {
    return new ChannelInitializer<>() {
      @Override
      protected void initChannel(Channel channel) {
        prepare.accept(channel);
      }
    };
  }
}
