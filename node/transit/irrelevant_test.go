package transit_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
)

func serveWithKeys(t *testing.T) *served {
	s := serve(t)
	for name, kind := range map[string]string{"aes": "aes256-gcm96", "ec": "ecdsa-p256", "ed": "ed25519", "rsa": "rsa-2048"} {
		s.must("PUT t/keys/"+name, object("type", kind))
	}
	return s
}

func TestIrrelevantValuesGetAWarning(t *testing.T) {
	t.Parallel()
	s := serveWithKeys(t)
	sealed := s.must("PUT t/encrypt/aes", `{"plaintext":"YQ=="}`)["ciphertext"]
	signature := s.must("PUT t/sign/rsa", `{"input":"YQ=="}`)["signature"]
	for _, c := range []struct{ what, body, warning string }{
		{"GET sys/health?standbyok=yes", "", "standbyok"},
		{"GET sys/health?sealedcode=none", "", "sealedcode"},
		{"PUT auth/token/renew-self", `{"increment":"1w"}`, "increment"},
		{"PUT t/random", `{"source":"hsm"}`, "source"},
		{"PUT t/random/8", `{"bytes":"many"}`, "bytes"},
		{"PUT t/random?bytes=many", "", "bytes"},
		{"PUT t/random?trace=100%", "", "trace"},
		{"GET t/keys/aes?context=-", "", "context"},
		{"GET t/keys/aes?list=no", "", "list"},
		{"PUT t/keys/new", `{"nonce":"YQ=="}`, "nonce"},
		{"PUT t/encrypt/aes", `{"plaintext":"","padding_scheme":"pkcs1v15"}`, "padding_scheme"},
		{"PUT t/encrypt/aes", `{"plaintext":"","managed_key_id":"m"}`, "managed_key_id"},
		{"PUT t/encrypt/aes", `{"plaintext":"-","batch_input":[{"plaintext":""}]}`, "plaintext"},
		{"PUT t/encrypt/aes", `{"batch_input":[{"plaintext":"","reference":[1]}]}`, "reference"},
		{"PUT t/encrypt/aes", `{"plaintext":"","partial_failure_response_code":"ok"}`, "partial_failure_response_code"},
		{"PUT t/decrypt/aes", object("ciphertext", sealed, "iv", "YQ=="), "iv"},
		{"PUT t/sign/ec", `{"input":"","signature_context":"YQ=="}`, "signature_context"},
		{"PUT t/sign/ec", `{"batch_input":[{"input":"","signature_algorithm":"pkcs1v15"}]}`, "signature_algorithm"},
		{"PUT t/sign/ec/sha2-512", `{"batch_input":[{"input":"","hash_algorithm":"sha2-512"}]}`, "hash_algorithm"},
		{"PUT t/sign/ed", `{"batch_input":[{"input":"","hash_algorithm":"sha2-512"}]}`, "hash_algorithm"},
		{"PUT t/sign/ec", `{"batch_input":[{"input":"","hash_algorithm":""}]}`, "hash_algorithm"},
		{"PUT t/sign/rsa", `{"batch_input":[{"input":"","salt_length":32}]}`, "salt_length"},
		{"PUT t/encrypt/rsa", `{"plaintext":"","decrypt_padding_scheme":"pkcs1v15"}`, "decrypt_padding_scheme"},
		{"PUT t/keys/aes/config", `{"external_key_ref":"m"}`, "external_key_ref"},
		{"PUT t/verify/rsa", object("input", "YQ==", "signature", signature, "salt_length", "2147483647"), "salt_length"},
		{"PUT t/encrypt/aes", `{"plaintext":"","context":false,"nonce":0}`, ""},
		{"PUT t/keys/aes/config", `{"auto_rotate_period":false,"key_size":"false"}`, ""},
		{"PUT t/random", `{"bytes":"08"}`, ""},
	} {
		status, got := s.ask(c.what, c.body)
		if status != http.StatusOK || strings.Contains(fmt.Sprint(got["data"]), "error:") || !strings.Contains(fmt.Sprint(got["warnings"]), c.warning) {
			t.Errorf("%s %s: %d %v", c.what, c.body, status, got)
		}
	}
	// The same fields, where they would change the result.
	s.refuses("PUT t/encrypt/rsa", `{"plaintext":"","padding_scheme":"pkcs1v15"}`, 400, "padding_scheme")
	s.refuses("PUT t/sign/ed", `{"input":"","signature_context":"YQ=="}`, 400, "signature_context")
	s.refuses("PUT t/random", `{"bytes":"many"}`, 400, "bytes")
	s.refuses("PUT t/encrypt/aes?nonce=100%", `{"plaintext":""}`, 400, "nonce")
	s.refuses("LIST t/keys?after=100%", "", 400, "after")
}

func TestInputThatIsLeftOut(t *testing.T) {
	t.Parallel()
	s := serveWithKeys(t)
	for body, signed := range map[string]string{
		``: "", `{"input":null}`: "", `{"input":null,"name":"ed"}`: "", `{"input":"YQ==","batch_input":[{}]}`: "YQ==",
	} {
		want := s.must("PUT t/sign/ed", object("input", signed))["signature"].(string)
		if _, got := s.ask("PUT t/sign/ed", body); !strings.Contains(fmt.Sprint(got), want) {
			t.Errorf("%s: %v, want the signature of %q", body, got, signed)
		}
	}
	// The caller has sent a message, so it does not mean the empty one.
	s.refuses("PUT t/sign/ed?input=YQ==", "", 400, "missing input")
	for _, body := range []string{
		`{"inptu":"YQ=="}`, `{"input":"Yg==","batch_input":[{"inptu":"YQ=="}]}`, `{"input":"-","batch_input":[{}]}`,
		`{"batch_input":[{}]}`, `{"batch_input":[null]}`, `{"input":"YQ==","batch_input":[{"input":null}]}`,
	} {
		if _, got := s.ask("PUT t/sign/ed", body); !strings.Contains(fmt.Sprint(got), "missing input") {
			t.Errorf("%s: %v", body, got)
		}
	}
}

func TestLogoutOnTheSocket(t *testing.T) {
	t.Parallel()
	s := serve(t)
	if status, got := s.ask("PUT auth/token/revoke-self", ""); status != http.StatusNoContent {
		t.Errorf("%d %v", status, got)
	}
	s.must("PUT t/random", "")
}

func TestUnsupportedPathsHideNoMount(t *testing.T) {
	t.Parallel()
	s := serve(t)
	for _, key := range []string{"byok-export/keys/k", "cmac/keys/1", "keys/keys/soft-delete-restore", "export/hmac-key/keys/latest"} {
		s.must("PUT t/"+key, "")
		s.must("GET t/"+key, "")
	}
	s.must("PUT t/cmac/random", "")
	s.must("PUT t/derive-key/random", "")
	for _, path := range []string{"cmac/k", "keys/keys/import", "restore/random"} {
		s.refuses("PUT t/"+path, "", 400, "not supported")
	}
}

func TestTheNamedHashIsUsed(t *testing.T) {
	t.Parallel()
	s := serveWithKeys(t)
	s.must("PUT t/keys/hmac", object("type", "hmac", "key_size", 64))
	for route, field := range map[string]string{"t/hmac/hmac": "hmac", "t/hash": "sum"} {
		want := s.must("PUT "+route+"/sha2-512", object("input", "YQ=="))[field]
		for _, name := range []string{"algorithm", "hash_algorithm"} {
			if got := s.must("PUT "+route, object("input", "YQ==", name, "sha2-512"))[field]; got != want {
				t.Errorf("%s with %s: got %v, want %v", route, name, got, want)
			}
		}
	}

	mac := s.must("PUT t/hmac/hmac", object("input", "YQ=="))["hmac"]
	s.refuses("PUT t/verify/hmac", object("input", "YQ==", "hmac", mac, "algorithm", "sha2-512"), 400, "hash_algorithm")

	// The 64 hexadecimal digits of a SHA-256 digest are also base64, for as many bytes as a SHA-384 digest has.
	digits := strings.Repeat("ab", 32)
	s.refuses("PUT t/sign/ec/sha2-256", object("input", digits, "prehashed", true), 400, "must be 32 bytes, not 48")
	s.refuses("PUT t/sign/ec", object("input", digits, "prehashed", true, "hash_algorithm", "sha2-256"), 400, "not 48")
	s.must("PUT t/sign/ec", object("input", digits, "prehashed", true))
	batch := `{"prehashed":true,"batch_input":[{"input":"` + digits + `","hash_algorithm":"sha2-256"}]}`
	if _, got := s.ask("PUT t/sign/ec", batch); !strings.Contains(fmt.Sprint(got), "not 48") {
		t.Errorf("an item that names its hash: %v", got)
	}
}

// OpenBao signs every item with the batch's version.
func TestAnItemCannotSelectItsSigningVersion(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT t/keys/ec", object("type", "ecdsa-p256"))
	s.must("PUT t/keys/ec/rotate", "")
	const items = `"batch_input":[{"input":"","key_version":"1"}]}`
	for body, want := range map[string]string{`{` + items: "set it at the top level", `{"key_version":1,` + items: "vault:v1:"} {
		if _, got := s.ask("PUT t/sign/ec", body); !strings.Contains(fmt.Sprint(got), want) {
			t.Errorf("%s: %v, want %s", body, got, want)
		}
	}
}
