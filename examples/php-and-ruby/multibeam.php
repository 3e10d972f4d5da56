<?php

final class Multibeam
{
    private const ATTEMPTS_MAX = 5;

    // 0 means that no answer arrived. 502 and 504 come from a load balancer.
    private const TEMPORARY_STATUSES = [0, 408, 429, 502, 503, 504];

    public function __construct(private string $url, private string $secret)
    {
    }

    /** Turns any user name into the segment of a topic that ${sub} stands for. */
    public static function topicSegment(string $user): string
    {
        $escape = fn ($match) => '~' . implode('~', str_split(strtoupper(bin2hex($match[0])), 2));
        return preg_replace_callback('/\A\$|[.*>~\p{Z}\p{Cc}]/u', $escape, $user);
    }

    public function token(string $user, array $rights): string
    {
        $encode = fn ($bytes) => rtrim(strtr(base64_encode($bytes), '+/', '-_'), '=');
        $now = time();
        $claims = json_encode(['sub' => $user, 'iat' => $now, 'exp' => $now + 3600] + $rights, JSON_THROW_ON_ERROR);
        $content = $encode('{"alg":"HS256","typ":"JWT"}') . '.' . $encode($claims);
        return $content . '.' . $encode(hash_hmac('sha256', $content, $this->secret, true));
    }

    /** Returns the receipt. All attempts have the same key, so the message is stored only once. */
    public function publish(string $topic, string $body, string $key): array
    {
        $token = $this->token('back-end', ['publish' => ['user.*.msg'], 'manage' => ['backend']]);
        $request = curl_init("{$this->url}/v1/publish/" . rawurlencode($topic));
        curl_setopt_array($request, [
            CURLOPT_HTTPHEADER => ["Authorization: Bearer $token", "Idempotency-Key: $key"],
            CURLOPT_POSTFIELDS => $body,
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_TIMEOUT => 10,
        ]);
        for ($attempt = 1; ; $attempt++) {
            $answer = curl_exec($request);
            $status = $answer === false ? 0 : curl_getinfo($request, CURLINFO_RESPONSE_CODE);
            if ($status === 200) {
                return json_decode($answer, true);
            }
            if ($attempt === self::ATTEMPTS_MAX || !in_array($status, self::TEMPORARY_STATUSES)) {
                $reason = $answer === false ? curl_error($request) : "$status $answer";
                throw new RuntimeException("Publishing to $topic failed: $reason");
            }
            sleep($attempt);
        }
    }
}
