// This program encrypts and decrypts through a Transit port with only the standard library. TestUseAKey runs it.
package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"
)

type value struct {
	Plaintext  []byte `json:"plaintext,omitzero"`
	Ciphertext string `json:"ciphertext,omitzero"`
}

func main() {
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("VAULT_CACERT"))))
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: config}, Timeout: time.Minute}

	encrypted := transit(client, "encrypt/orders", value{Plaintext: []byte("secret")})
	fmt.Println(encrypted.Ciphertext)
	fmt.Println(string(transit(client, "decrypt/orders", encrypted).Plaintext))
}

func transit(client *http.Client, path string, in value) value {
	body := bytes.NewReader(must(json.Marshal(in)))
	request := must(http.NewRequest("POST", os.Getenv("VAULT_ADDR")+"/v1/transit/"+path, body))
	request.Header.Set("X-Vault-Token", os.Getenv("VAULT_TOKEN"))
	response := must(client.Do(request))
	defer response.Body.Close()
	var answer struct {
		Data   value
		Errors []string
	}
	if err := json.NewDecoder(response.Body).Decode(&answer); err != nil || response.StatusCode != 200 {
		log.Fatalln(response.Status, answer.Errors, err)
	}
	return answer.Data
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
