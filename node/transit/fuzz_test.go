package transit_test

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

// FuzzRequest checks that every request gets JSON, and no status that makes clients try
// again.
func FuzzRequest(f *testing.F) {
	s := serve(f)
	s.must("PUT db/keys/app", "")
	s.must("PUT db/keys/release", object("type", "ecdsa-p256"))
	for _, seed := range [][3]string{ // as real clients send them
		{"PUT", "db/encrypt/app", `{"plaintext":"MGI0ZmE0OTY="}`},                                               // SOPS
		{"PUT", "db/decrypt/app", `{"ciphertext":"vault:v1:oaGhoaGhoaGhoaGhFYqzApZ4DOU7rQvgdTs+TJgOgMtRzmx3"}`}, // SOPS
		{"PUT", "db//sign/release/sha2-256",
			`{"input":"n4bQgYhMfWWaL+qgxVrQFaO/TxsrC4Is0V1sFbDwCgg=","key_version":"0","prehashed":true,"signature_algorithm":"pkcs1v15"}`}, // cosign
		// cosign
		{"PUT", "db//verify/release/sha2-256", `{"input":"n4bQgYhMfWWaL+qgxVrQFaO/TxsrC4Is0V1sFbDwCgg=","prehashed":true,"signature":"vault:v1:MEUCIQDN"}`},
		{"GET", "db/keys/release", ""},                      // cosign
		{"PUT", "auth/token/renew-self", `{"increment":0}`}, // the transit seal
		{"POST", "db/keys/app/config",
			`{"allow_plaintext_backup":false,"auto_rotate_period":0,"deletion_allowed":false,"exportable":false,"min_decryption_version":1}`}, // Terraform
		{"POST", "db/encrypt/app", `{"batch_input":[{"plaintext":"YQ==","reference":"1"},{"plaintext":"%","associated_data":"Yg=="}]}`}, // hvac
		{"LIST", "db/keys", ""}, // hvac
		{"GET", "db/keys?list=1&after=a&limit=0x2", ""}, {"POST", "db/hash/sha3-256", "input=YQ%3D%3D&format=base64"},
		{"GET", "db/export/public-key/release/v1?format=der", ""}, {"POST", "db/keys/app/config", `{"auto_rotate_period":"0d"}`},
		{"POST", "db/datakey/plaintext/app", `{"bits":"256"}`}, {"POST", "db/rewrap/app", `{"ciphertext":"vault:v1:"}`},
		{"POST", "db/random/platform/32", `{"format":"hex"}`}, {"DELETE", "db/keys/app", `{"batch_input":null}`},
	} {
		f.Add(seed[0], seed[1], seed[2])
	}
	f.Fuzz(func(t *testing.T, method, path, body string) { s.survives(t, method, path, body) })
}

func (s *served) survives(t interface{ Errorf(string, ...any) }, method, path, body string) {
	path, query, _ := strings.Cut(path, "?")
	r := &http.Request{Method: method, URL: &url.URL{Path: "/v1/" + path, RawQuery: query}, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(body))}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded") // as curl sends it, also with JSON
	w := httptest.NewRecorder()
	s.ServeHTTP(w, r)
	chosen := strings.Contains(w.Body.String(), "batch_results") // by partial_failure_response_code
	if w.Code >= 500 && !chosen || w.Code != http.StatusNoContent && !json.Valid(w.Body.Bytes()) {
		t.Errorf("%s %q %q: %d %s", method, path, body, w.Code, w.Body)
	}
}

// The same holds for random requests made of the API's own words.
func TestAnyWords(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	s.must("PUT db/keys/release", object("type", "ecdsa-p256"))
	s.must("PUT db/keys/rsa", object("type", "rsa-2048"))
	words := rapid.SampledFrom(strings.Fields(`encrypt decrypt rewrap datakey plaintext wrapped sign verify keys random rotate config sha2-256 none
		32 platform hmac hash export public-key latest trim cache-config
		app app app release release rsa rsa db sys auth token login health`))
	names := rapid.SampledFrom(strings.Fields(`plaintext ciphertext associated_data context nonce key_version bits input prehashed
		hash_algorithm signature_algorithm
		marshaling_algorithm salt_length signature batch_input reference partial_failure_response_code
		type deletion_allowed min_decryption_version bytes format
		min_encryption_version min_available_version auto_rotate_period padding_scheme algorithm size`))
	values := rapid.SampledFrom([]any{nil, true, "true", 0, 1, "1", 2, -1, 1.5, 400, "", "YQ==", "%", "vault:v1:YQ==",
		"vault:v1:" + b64(strings.Repeat("x", 256)), "vault:v4294967296:", "sha2-512", "pss", "pkcs1v15",
		"jws", "hash", "hex", "ed25519", []any{}, []any{nil}, []any{
			map[string]any{"input": "YQ==", "plaintext": "YQ==", "ciphertext": "vault:v1:YQ=="}, map[string]any{"signature": "vault:v1:YQ=="},
		}, map[string]any{}})
	rapid.Check(t, func(t *rapid.T) {
		method := rapid.SampledFrom([]string{"PUT", "PUT", "PUT", "GET", "LIST", "DELETE"}).Draw(t, "method")
		path := append([]string{"db"}, rapid.SliceOfN(words, 1, 4).Draw(t, "path")...)
		body, _ := json.Marshal(rapid.MapOfN(names, values, 0, 6).Draw(t, "body"))
		s.survives(t, method, strings.Join(path, "/"), string(body))
	})
}
