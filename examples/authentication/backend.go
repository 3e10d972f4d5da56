package main

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strings"
	"time"
)

// region: back-end
type Claims struct {
	Subject   string   `json:"sub"`
	IssuedAt  int64    `json:"iat"`
	ExpiresAt int64    `json:"exp"`
	Publish   []string `json:"publish,omitempty"`
	Subscribe []string `json:"subscribe,omitempty"`
}

func sign(secret []byte, claims Claims) string {
	claims.IssuedAt = time.Now().Unix()
	claims.ExpiresAt = claims.IssuedAt + 3600
	payload, _ := json.Marshal(claims) // Strings and numbers always have an encoding.
	encode := base64.RawURLEncoding.EncodeToString
	content := encode([]byte(`{"alg":"HS256","typ":"JWT"}`)) + "." + encode(payload)
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte(content))
	return content + "." + encode(mac.Sum(nil))
}

func publish(secret []byte, topic, text string) error {
	request, err := http.NewRequest("POST", "http://127.0.0.1:7480/v1/publish/"+topic, strings.NewReader(text))
	if err != nil {
		return err
	}
	token := sign(secret, Claims{Subject: "back-end", Publish: []string{"user.*.msg"}})
	request.Header.Set("Authorization", "Bearer "+token)
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("publishing to %s failed: %s", topic, response.Status)
	}
	return nil
}

func main() {
	file, err := os.ReadFile("secret.key")
	if err != nil {
		log.Fatal(err)
	}
	secret := bytes.TrimSpace(file)
	if err := publish(secret, "user.42.msg", "Hello from Go"); err != nil {
		log.Fatal(err)
	}
	fmt.Println(sign(secret, Claims{Subject: "42", Subscribe: []string{"user.${sub}.msg"}}))
}

// endregion
