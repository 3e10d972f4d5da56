import io.github.centrifugal.centrifuge.*;

public final class Inbox {
    /** The SDK calls these methods on its own thread, which they must not block. */
    public interface App {
        void fetchToken(TokenCallback callback);
        void show(byte[] body);
        void reload();
        void stopped(String reason);
    }

    private final Client client;

    public Inbox(String url, String topic, App app) throws DuplicateSubscriptionException {
        Options options = new Options();
        options.setTokenGetter(new ConnectionTokenGetter() {
            @Override public void getConnectionToken(ConnectionTokenEvent event, TokenCallback callback) {
                app.fetchToken(callback);
            }
        });
        client = new Client(url, options, new EventListener() {
            @Override public void onDisconnected(Client client, DisconnectedEvent event) {
                // The code 0 follows a call of `disconnect`.
                if (event.getCode() != 0) app.stopped(event.getReason());
            }
        });
        client.newSubscription(topic, new SubscriptionEventListener() {
            @Override public void onSubscribed(Subscription subscription, SubscribedEvent event) {
                if (!event.getRecovered()) app.reload();
            }

            @Override public void onPublication(Subscription subscription, PublicationEvent event) {
                // An empty message tells that the back end has purged the topic.
                if (event.getData().length == 0) app.reload();
                else app.show(event.getData());
            }

            @Override public void onUnsubscribed(Subscription subscription, UnsubscribedEvent event) {
                app.stopped(event.getReason());
            }
        }).subscribe();
    }

    public void enterForeground() {
        client.connect();
    }

    public void enterBackground() {
        client.disconnect();
    }
}
