package transit_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

var signers = []string{"ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "ed25519", "rsa-2048"}

// For every scheme that a client can ask for, the standard library and this API accept the
// signature, and this API does not accept it for another input.
func TestSignatures(t *testing.T) {
	t.Parallel()
	s := serve(t)
	public := map[string]crypto.PublicKey{}
	for _, kind := range signers {
		s.must("PUT db/keys/"+kind, object("type", kind))
		public[kind] = publicKey(t, s.must("GET db/keys/"+kind, "")["keys"].(map[string]any)["1"].(map[string]any)["public_key"].(string))
	}
	rapid.Check(t, func(t *rapid.T) {
		kind := rapid.SampledFrom(signers).Draw(t, "type")
		hash := rapid.SampledFrom([]crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512}).Draw(t, "hash")
		name := fmt.Sprint("sha2-", hash.Size()*8)
		input := rapid.SliceOfN(rapid.Byte(), 0, 100).Draw(t, "input")
		h := hash.New()
		h.Write(input)
		digest, given := h.Sum(nil), input
		how := map[string]any{
			"marshaling_algorithm": rapid.SampledFrom([]string{"", "asn1", "jws"}).Draw(t, "marshaling"),
			"signature_algorithm":  rapid.SampledFrom([]string{"", "pss", "pkcs1v15"}).Draw(t, "padding"),
			"salt_length":          rapid.SampledFrom([]string{"", "auto", "hash", fmt.Sprint(hash.Size())}).Draw(t, "salt"),
		}
		if kind != "ed25519" && rapid.Bool().Draw(t, "prehashed") {
			how["prehashed"], given = true, digest
		}
		path := kind
		if rapid.Bool().Draw(t, "hash in the path") {
			path += "/" + name
		} else {
			how["hash_algorithm"] = name
		}
		how["input"] = given
		signature := s.must("PUT db/sign/"+path, object(pairs(how)...))["signature"].(string)
		if raw := unwrap(t, signature, how["marshaling_algorithm"] == "jws"); !good(public[kind], hash, digest, input, raw, how) {
			t.Errorf("the standard library does not accept %s", signature)
		}
		how["signature"] = signature
		if got := s.must("PUT db/verify/"+path, object(pairs(how)...)); got["valid"] != true {
			t.Errorf("our own signature is said to be bad: %v", got)
		}
		given = append([]byte{}, given...)
		if how["prehashed"] == nil {
			given = append(given, 0)
		} else {
			given[0] ^= 1
		}
		how["input"] = given
		if got := s.must("PUT db/verify/"+path, object(pairs(how)...)); got["valid"] != false {
			t.Errorf("the signature is said to be good for another input: %v", got)
		}
	})
}

func pairs(fields map[string]any) (all []any) {
	for name, value := range fields {
		all = append(all, name, value)
	}
	return all
}

func publicKey(t *testing.T, text string) crypto.PublicKey {
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		raw, err := base64.StdEncoding.DecodeString(text)
		if err != nil || len(raw) != ed25519.PublicKeySize {
			t.Fatalf("public key %q", text)
		}
		return ed25519.PublicKey(raw)
	}
	public, err := x509.ParsePKIXPublicKey(block.Bytes)
	if err != nil {
		t.Fatal(err)
	}
	return public
}

func unwrap(t *rapid.T, signature string, jws bool) []byte {
	text, ok := strings.CutPrefix(signature, "vault:v1:")
	encoding := base64.StdEncoding
	if jws {
		encoding = base64.RawURLEncoding
	}
	raw, err := encoding.DecodeString(text)
	if !ok || err != nil {
		t.Fatalf("signature %q: %v", signature, err)
	}
	return raw
}

func good(public crypto.PublicKey, hash crypto.Hash, digest, input, signature []byte, how map[string]any) bool {
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, input, signature)
	case *ecdsa.PublicKey:
		if how["marshaling_algorithm"] != "jws" {
			return ecdsa.VerifyASN1(key, digest, signature)
		}
		half := len(signature) / 2
		return half == (key.Params().BitSize+7)/8 && ecdsa.Verify(key, digest, new(big.Int).SetBytes(signature[:half]), new(big.Int).SetBytes(signature[half:]))
	case *rsa.PublicKey:
		if how["signature_algorithm"] == "pkcs1v15" {
			return rsa.VerifyPKCS1v15(key, hash, digest, signature) == nil
		}
		return rsa.VerifyPSS(key, hash, digest, signature, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash}) == nil
	}
	return false
}

// cosign signs with pkcs1v15 and names no algorithm when it verifies. If an algorithm is
// named, only that one is accepted.
func TestVerifyWithoutAlgorithm(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/rsa", object("type", "rsa-2048"))
	made := s.must("PUT db/sign/rsa", object("input", "", "signature_algorithm", "pkcs1v15"))["signature"]
	for algorithm, valid := range map[string]bool{"": true, "pkcs1v15": true, "pss": false} {
		if got := s.must("PUT db/verify/rsa", object("input", "", "signature", made, "signature_algorithm", algorithm)); got["valid"] != valid {
			t.Errorf("with %q: %v", algorithm, got)
		}
	}
	s.refuses("PUT db/sign/rsa", object("input", "", "salt_length", 20), 400, "as long as the hash")
	s.refuses("PUT db/sign/rsa", object("input", "", "salt_length", "none"), 400, "salt_length")
}

// A signature stays valid after a rotation, but only for the version that made it.
func TestSignaturesOfVersions(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
	s.must("PUT db/keys/ec/rotate", "")
	for _, version := range []string{"0", "1", "2"} {
		made := s.must("PUT db/sign/ec", object("input", "", "key_version", version))
		want := "vault:v" + strings.Replace(version, "0", "2", 1) + ":"
		signature := made["signature"].(string)
		if !strings.HasPrefix(signature, want) {
			t.Errorf("version %s: %v", version, made)
		}
		other := "vault:v" + map[string]string{"vault:v1:": "2", "vault:v2:": "1"}[want] + signature[len("vault:v1"):]
		for text, valid := range map[string]bool{signature: true, other: false} {
			if got := s.must("PUT db/verify/ec", object("input", "", "signature", text)); got["valid"] != valid {
				t.Errorf("%s: %v", text, got)
			}
		}
	}
	s.refuses("PUT db/sign/ec", object("input", "", "key_version", 3), 400, "version 3 does not exist")
	results := s.must("PUT db/sign/ec", object("batch_input", []any{map[string]any{"input": b64("a")}, map[string]any{"input": "%"}}))["batch_results"].([]any)
	if results[0].(map[string]any)["signature"] == nil || results[1].(map[string]any)["error"] == nil {
		t.Errorf("a batch of one good and one bad input: %v", results)
	}
}

// For a program that makes many signatures, the key is looked up only now and then. A version
// that this API makes is used at once. A version that others make is used after at most a
// second, or at once if it is asked for by its number.
func TestKeysAreRememberedForAMoment(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := serve(t)
		looks := 0
		backend := custodian.FromClient(s.cluster.Client())
		s.Handler = transit.New(transit.Config{Custodian: custodian.Recorded(backend, func(u custodian.Use) {
			if u.Operation == "show" {
				looks++
			}
		})})
		sign := func(version string) string {
			t.Helper()
			return s.must("PUT db/sign/ec", object("input", "", "key_version", version))["signature"].(string)[:len("vault:v1")]
		}
		s.must("PUT db/keys/ec", object("type", "ecdsa-p256"))
		looks = 0
		for range 10 {
			sign("0")
		}
		if looks != 1 {
			t.Errorf("the key was looked up %d times for 10 signatures", looks)
		}
		s.must("PUT db/keys/ec/rotate", "")
		if got := sign("0"); got != "vault:v2" {
			t.Errorf("after a rotation by this API: %s", got)
		}
		if _, err := backend.RotateKey(t.Context(), "db/ec"); err != nil {
			t.Fatal(err)
		}
		if got := sign("3"); got != "vault:v3" {
			t.Errorf("a new version by its number: %s", got)
		}
		if _, err := backend.RotateKey(t.Context(), "db/ec"); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(time.Second)
		if got := sign("0"); got != "vault:v4" {
			t.Errorf("a second after a rotation by others: %s", got)
		}
	})
}
