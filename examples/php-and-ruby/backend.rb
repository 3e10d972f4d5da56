require_relative "multibeam"

push = Multibeam.new(ENV.fetch("PUSH_URL", "http://127.0.0.1:7480"), File.read("secret.key").strip)
user = ARGV.fetch(0)

push.publish("user.#{Multibeam.topic_segment(user)}.msg", "Order 18 has been shipped.", key: "order-18-shipped")
puts push.token(user, subscribe: ["user.${sub}.msg"])
