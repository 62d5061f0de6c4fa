package callerkey_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/publickey/publickeytest"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// sample returns a file that openssl or ssh-keygen wrote. All of them hold the same key.
func sample(t testing.TB, name string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join("testdata", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

func known(t testing.TB) *ecdsa.PublicKey {
	t.Helper()
	file, err := textfile.Blocks([]byte(sample(t, "public.pem")))
	if err != nil {
		t.Fatal(err)
	}
	key, err := x509.ParsePKIXPublicKey(file.Blocks[0].Bytes)
	if err != nil {
		t.Fatal(err)
	}
	return key.(*ecdsa.PublicKey)
}

// Private keys are read as openssl and ssh-keygen write them, and as editors save them.
func TestParse(t *testing.T) {
	public := known(t)
	encrypted := []string{"aes256.pem", "aes128-sha1.pem", "scrypt.pem", "des3.pem", "ec-aes256.pem", "ssh-encrypted.pem"}
	files := map[string]string{"with its certificate": sample(t, "pkcs8.pem") + sample(t, "certificate.pem")}
	for _, name := range append([]string{"pkcs8.pem", "ecparam.pem", "ec.pem", "text.pem", "ssh.pem"}, encrypted...) {
		files[name] = sample(t, name)
	}
	for name, content := range files {
		asked := false
		ask := func(passphrases ...string) func() ([]string, error) {
			return func() ([]string, error) { asked = true; return passphrases, nil }
		}
		for how, saved := range textfiletest.Variants(content) {
			if slices.Contains(encrypted, name) && how != "Notepad" {
				continue // decrypting is slow on purpose
			}
			key, err := callerkey.Parse(saved, ask("open sesame"))
			if err != nil || !public.Equal(key.Public()) {
				t.Errorf("%s, %s: %v", name, how, err)
			}
		}
		if want := slices.Contains(encrypted, name) && name != "ssh-encrypted.pem"; callerkey.IsVisiblyEncrypted([]byte(content)) != want {
			t.Errorf("%s: locked: %v", name, !want)
		}
		if want := slices.Contains(encrypted, name); asked != want {
			t.Errorf("%s: asked for a passphrase: %v", name, asked)
		} else if !want {
			continue
		}
		if _, err := callerkey.Parse([]byte(content), ask("wrong")); !errors.Is(err, callerkey.ErrPassphrase) {
			t.Errorf("%s under a wrong passphrase: %v", name, err)
		}
		if _, err := callerkey.Parse([]byte(content), ask("wrong", "open sesame")); err != nil {
			t.Errorf("%s under the second passphrase: %v", name, err)
		}
		failed := errors.New("failed")
		if _, err := callerkey.Parse([]byte(content), func() ([]string, error) { return nil, failed }); !errors.Is(err, failed) {
			t.Errorf("%s without a passphrase: %v", name, err)
		}
	}
}

// What is no private key is called what it is.
func TestParseRefuses(t *testing.T) {
	for content, want := range map[string]string{
		sample(t, "certificate.pem"):                  "a CERTIFICATE",
		sample(t, "public.pem"):                       "a PUBLIC KEY",
		sample(t, "pkcs8.pem") + sample(t, "ssh.pem"): "several",
		"alice.pem":                  "no PEM",
		sample(t, "pkcs8.pem")[:100]: "line 1",
		strings.Replace(sample(t, "aes256.pem"), "MI", "MA", 1): "ENCRYPTED PRIVATE KEY",
	} {
		if _, err := callerkey.Parse([]byte(content), func() ([]string, error) { return []string{"x"}, nil }); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("want %q: %v", want, err)
		}
	}
}

func TestParsePublic(t *testing.T) {
	public := known(t)
	want, err := x509.MarshalPKIXPublicKey(public)
	if err != nil {
		t.Fatal(err)
	}
	pem, line := sample(t, "public.pem"), sample(t, "ssh.pub")
	for _, content := range []string{"# app-of-berlin\n" + pem, "# app-of-berlin\n" + line} {
		for how, saved := range textfiletest.Variants(content) {
			name, spki, err := callerkey.ParsePublic(saved)
			if err != nil || name != "app-of-berlin" || !bytes.Equal(spki, want) {
				t.Errorf("%s: %q, %v", how, name, err)
			}
		}
	}
	compressed, _ := publickeytest.Compressed(t, want)
	armoured := "-----BEGIN PUBLIC KEY-----\n" + base64.StdEncoding.EncodeToString(compressed) + "\n-----END PUBLIC KEY-----\n"
	for how, content := range map[string][]byte{"DER": want, "compressed DER": compressed, "compressed PEM": []byte(armoured)} {
		if _, spki, err := callerkey.ParsePublic(content); err != nil || !bytes.Equal(spki, want) {
			t.Errorf("%s: %v", how, err)
		}
	}
	if _, _, err := callerkey.ParsePublic(append([]byte(pem), compressed...)); err == nil {
		t.Error("a second, compressed key is overlooked")
	}
	for content, word := range map[string]string{
		pem + "# bob\n" + pem: "PUBLIC KEY and a PUBLIC KEY", pem + line: "separate file", line + line: "several keys", line + pem: "separate file",
		sample(t, "certificate.pem"): "openssl x509 -pubkey", sample(t, "pkcs8.pem"): "openssl pkey -pubout", "bob": "no public key", pem[:60]: "line 1",
		"---- BEGIN SSH2 PUBLIC KEY ----\nAAAA\n---- END SSH2 PUBLIC KEY ----\n": "ssh-keygen -i",
	} {
		if _, _, err := callerkey.ParsePublic([]byte(content)); err == nil || !strings.Contains(err.Error(), word) {
			t.Errorf("want %q: %v", word, err)
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, name := range []string{"pkcs8.pem", "ecparam.pem", "aes256.pem", "scrypt.pem", "ssh.pem", "ssh-encrypted.pem", "public.pem", "ssh.pub"} {
		f.Add([]byte(sample(f, name)))
	}
	f.Add([]byte("# alice\r" + encrypt(f, sample(f, "pkcs8.pem"), passphraseRecipient(f))))
	stop := errors.New("no passphrase") // deriving a key is slow on purpose
	f.Fuzz(func(t *testing.T, content []byte) {
		if _, spki, err := callerkey.ParsePublic(content); err == nil {
			if _, err := x509.ParsePKIXPublicKey(spki); err != nil {
				t.Fatalf("gave a key that cannot be read: %v", err)
			}
		}
		if key, err := callerkey.Parse(content, func() ([]string, error) { return nil, stop }); err == nil && key == nil {
			t.Fatal("no key and no error")
		}
	})
}

// A second key is noticed however each of the two files was saved before they were joined.
func TestJoinedPublicKeysAreRefused(t *testing.T) {
	pem, line := sample(t, "public.pem"), sample(t, "ssh.pub")
	der, err := x509.MarshalPKIXPublicKey(known(t))
	if err != nil {
		t.Fatal(err)
	}
	for _, first := range []string{pem, line, "# alice\n" + pem, strings.TrimSpace(line)} {
		for _, second := range []string{pem, line, "# bob\n" + pem, line[:50]} {
			for how, one := range textfiletest.Variants(first) {
				forms := textfiletest.Variants(second)
				if !bytes.Contains(one, []byte{0}) { // after UTF-16, DER is decoded like any other text
					forms["DER"] = der
				}
				for other, two := range forms {
					if _, _, err := callerkey.ParsePublic(append(bytes.Clone(one), two...)); err == nil {
						t.Errorf("%.12q (%s) and %.12q (%s) are taken for one key", first, how, second, other)
					}
				}
			}
		}
	}
	for _, content := range []string{pem + "Public-Key: (256 bit)\npub:\n    04:b8\n", pem + "# Köln\n", strings.TrimSpace(line) + " Jörg\n", pem + "\x1a"} {
		if _, _, err := callerkey.ParsePublic([]byte(content)); err != nil {
			t.Errorf("%q: %v", content, err)
		}
	}
}
