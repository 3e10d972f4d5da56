import Foundation
import SwiftCentrifuge

/// The SDK calls these methods on its own queue, which they must not block.
protocol InboxApp: AnyObject {
    func fetchToken(completion: @escaping (Result<String, Error>) -> Void)
    func show(_ body: Data)
    func reload()
    func stopped(reason: String)
}

final class Inbox: CentrifugeClientDelegate, CentrifugeSubscriptionDelegate {
    private let app: InboxApp
    private let client: CentrifugeClient

    init(url: String, topic: String, app: InboxApp) throws {
        self.app = app
        let config = CentrifugeClientConfig(
            useNativeWebSocket: true,
            tokenGetter: { _, completion in app.fetchToken(completion: completion) }
        )
        client = CentrifugeClient(endpoint: url, config: config)
        client.delegate = self
        try client.newSubscription(channel: topic, delegate: self).subscribe()
    }

    func enterForeground() {
        client.connect()
    }

    func enterBackground() {
        client.disconnect()
    }

    func onDisconnected(_ client: CentrifugeClient, _ event: CentrifugeDisconnectedEvent) {
        // The code 0 follows a call of `disconnect`.
        if event.code != 0 { app.stopped(reason: event.reason) }
    }

    func onSubscribed(_ sub: CentrifugeSubscription, _ event: CentrifugeSubscribedEvent) {
        if !event.recovered { app.reload() }
    }

    func onPublication(_ sub: CentrifugeSubscription, _ event: CentrifugePublicationEvent) {
        // An empty message tells that the back end has purged the topic.
        if event.data.isEmpty { app.reload() } else { app.show(event.data) }
    }

    func onUnsubscribed(_ sub: CentrifugeSubscription, _ event: CentrifugeUnsubscribedEvent) {
        app.stopped(reason: event.reason)
    }
}
