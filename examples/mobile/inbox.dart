import 'package:centrifuge/centrifuge.dart' as centrifuge;

abstract class InboxApp {
  Future<String> fetchToken();
  void show(List<int> body);
  void reload();
  void stopped(String reason);
}

class Inbox {
  late final centrifuge.Client _client;

  Inbox(String url, String topic, InboxApp app) {
    _client = centrifuge.createClient(url, centrifuge.ClientConfig(getToken: (_) => app.fetchToken()));
    _client.disconnected.listen((event) {
      // The code 0 follows a call of `disconnect`.
      if (event.code != 0) app.stopped(event.reason);
    });
    final subscription = _client.newSubscription(topic);
    subscription.subscribed.listen((event) {
      if (!event.recovered) app.reload();
    });
    // An empty message tells that the back end has purged the topic.
    subscription.publication.listen((event) => event.data.isEmpty ? app.reload() : app.show(event.data));
    subscription.unsubscribed.listen((event) => app.stopped(event.reason));
    subscription.subscribe();
  }

  Future<void> enterForeground() => _client.connect();

  Future<void> enterBackground() => _client.disconnect();
}
