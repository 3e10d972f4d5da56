require "digest"
require_relative "multibeam"

push = Multibeam.new(ENV.fetch("PUSH_URL", "http://127.0.0.1:7480"), File.read("secret.key").strip)
user = ARGV.fetch(0)

topic = "user.#{Multibeam.topic_segment(user)}.msg"
push.publish(topic, "Order 18 has been shipped.", key: Digest::MD5.hexdigest("order 18 shipped to #{topic}"))
puts push.token(user, subscribe: ["user.${sub}.msg"])
