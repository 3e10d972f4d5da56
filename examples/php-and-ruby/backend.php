<?php

require __DIR__ . '/multibeam.php';

$push = new Multibeam(getenv('PUSH_URL') ?: 'http://127.0.0.1:7480', trim(file_get_contents('secret.key')));
$user = $argv[1];

$topic = 'user.' . Multibeam::topicSegment($user) . '.msg';
$push->publish($topic, 'Order 17 has been shipped.', key: md5("order 17 shipped to $topic"));
echo $push->token($user, ['subscribe' => ['user.${sub}.msg']]);
