require "json"
require "net/http"
require "openssl"

class Multibeam
  class PublishError < StandardError; end

  ATTEMPTS_MAX = 5

  # 502 and 504 come from a load balancer.
  TEMPORARY_STATUSES = %w[408 429 502 503 504].freeze
  NETWORK_ERRORS = [IOError, SocketError, SystemCallError, Timeout::Error, OpenSSL::SSL::SSLError].freeze

  def initialize(url, secret)
    @url = url
    @secret = secret
  end

  # Turns any user name into the segment of a topic that ${sub} stands for.
  def self.topic_segment(user)
    user.to_s.gsub(/\A\$|[.*>~\p{Z}\p{Cc}]/u) { |match| match.bytes.map { |byte| format("~%02X", byte) }.join }
  end

  def token(user, **rights)
    now = Time.now.to_i
    claims = JSON.generate({ sub: user, iat: now, exp: now + 3600, **rights })
    content = "#{encode('{"alg":"HS256","typ":"JWT"}')}.#{encode(claims)}"
    "#{content}.#{encode(OpenSSL::HMAC.digest('SHA256', @secret, content))}"
  end

  # Returns the receipt. All attempts have the same key, so the message is stored only once.
  def publish(topic, body, key:)
    reason = nil
    ATTEMPTS_MAX.times do |failures|
      sleep(failures)
      response = post("/v1/publish/#{URI.encode_www_form_component(topic)}", body, key)
      return JSON.parse(response.body) if response.code == "200"

      reason = "#{response.code} #{response.body}"
      break unless TEMPORARY_STATUSES.include?(response.code)
    rescue *NETWORK_ERRORS => e
      reason = e.message
    end
    raise PublishError, "Publishing to #{topic} failed: #{reason}"
  end

  private

  def post(path, body, key)
    uri = URI(@url + path)
    bearer = token("back-end", publish: ["user.*.msg"], manage: ["backend"])
    headers = { "Authorization" => "Bearer #{bearer}", "Idempotency-Key" => key, "Content-Type" => "text/plain" }
    options = { use_ssl: uri.scheme == "https", open_timeout: 2, read_timeout: 10, write_timeout: 10 }
    Net::HTTP.start(uri.hostname, uri.port, **options) { |http| http.post(uri.path, body, headers) }
  end

  def encode(bytes)
    [bytes].pack("m0").tr("+/", "-_").delete("=")
  end
end
