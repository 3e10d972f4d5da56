// Runs the guide's class for Android, and with it centrifuge-java, for the tests. ../support/phones.ts describes the
// commands and the output.

import static java.nio.charset.StandardCharsets.UTF_8;

import io.github.centrifugal.centrifuge.TokenCallback;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.Queue;
import java.util.Scanner;
import java.util.concurrent.ConcurrentLinkedQueue;

final class Phone implements Inbox.App {
    private static final int SHOWN_BYTES_MAX = 64;
    private static final Queue<TokenCallback> waitingForTokens = new ConcurrentLinkedQueue<>();

    private final String channel;
    private boolean hasLoaded;

    private Phone(String channel) {
        this.channel = channel;
    }

    public static void main(String[] args) throws Exception {
        Inbox inbox = null;
        for (Scanner commands = new Scanner(System.in); commands.hasNextLine(); ) {
            String[] words = commands.nextLine().split(" ");
            switch (words[0]) {
                case "token" -> waitingForTokens.remove().Done(null, words[2]);
                case "subscribe" -> inbox = new Inbox(args[0], words[1], new Phone(words[1]));
                case "connect" -> inbox.enterForeground();
                case "disconnect" -> inbox.enterBackground();
                default -> throw new IllegalArgumentException("unknown command " + words[0]);
            }
            if (!words[0].equals("token")) System.out.println("reply ok");
        }
        // The threads of the SDK would keep the process alive.
        System.exit(0);
    }

    @Override public void fetchToken(TokenCallback callback) {
        waitingForTokens.add(callback);
        System.out.println("token -");
    }

    @Override public void show(byte[] body) {
        String text = new String(body, UTF_8);
        if (body.length > SHOWN_BYTES_MAX) text = text.split(" ", 2)[0] + " " + sha256(body);
        System.out.println("message " + channel + " " + text);
    }

    @Override public void reload() {
        System.out.println((hasLoaded ? "gap " : "subscribed ") + channel);
        hasLoaded = true;
    }

    @Override public void stopped(String reason) {
        System.out.println("stopped " + reason);
    }

    private static String sha256(byte[] bytes) {
        try {
            return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(bytes));
        } catch (NoSuchAlgorithmException error) {
            throw new AssertionError(error);
        }
    }
}
