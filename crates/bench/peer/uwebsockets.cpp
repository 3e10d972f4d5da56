// A broker on uWebSockets, beside which `multibeam-bench --peer` measures nodes. Its argument is the port. See docs/operations/benchmarks.md.
//
// A client subscribes to the topic that is the path of its request. A binary message publishes: one byte with the length of
// the topic, the topic, and the body. Nothing is stored, numbered or acknowledged.

#include <App.h>

#include <csignal>
#include <cstdlib>
#include <string>
#include <sys/prctl.h>

struct Client {
    std::string topic;
};

int main(int, char **arguments) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    uWS::App app;
    uWS::App::WebSocketBehavior<Client> behavior;
    behavior.idleTimeout = 0;
    behavior.sendPingsAutomatically = false;
    behavior.upgrade = [](auto *response, auto *request, auto *context) {
        Client client{std::string(request->getUrl().substr(1))};
        response->template upgrade<Client>(std::move(client), request->getHeader("sec-websocket-key"), "", "", context);
    };
    behavior.open = [](auto *socket) {
        if (auto &topic = socket->getUserData()->topic; !topic.empty()) socket->subscribe(topic);
    };
    behavior.message = [&app](auto *, std::string_view message, uWS::OpCode code) {
        size_t length = static_cast<unsigned char>(message.at(0));
        app.publish(message.substr(1, length), message.substr(1 + length), code);
    };
    app.ws<Client>("/*", std::move(behavior));
    app.listen("127.0.0.1", std::atoi(arguments[1]), [](auto *listener) {
        if (!listener) std::exit(1);
    });
    app.run();
}
