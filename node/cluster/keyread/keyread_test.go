package keyread

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
)

func with(keyType hsm.KeyType, passphrases ...string) Options {
	return Options{Type: keyType, Passphrases: func() ([]string, error) {
		if len(passphrases) == 0 {
			return nil, errors.New("nobody knows the passphrase")
		}
		return passphrases, nil
	}}
}

// sec1 returns a new key in PEM, and the SHA-256 of its public key.
func sec1(t testing.TB) (string, [sha256.Size]byte) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, _ := x509.MarshalECPrivateKey(key)
	public, _ := x509.MarshalPKIXPublicKey(key.Public())
	return string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der})), sha256.Sum256(public)
}

func TestKeysAsPeopleSaveThem(t *testing.T) {
	text, source := sec1(t)
	for how, content := range textfiletest.Variants("Bag Attributes\n" + text) {
		if f, err := Read(content, with("")); err != nil || f.Keys[0].Source != source {
			t.Errorf("PEM, %s: %v", how, err)
		}
	}
	raw := sha256.Sum256([]byte("key"))
	for _, c := range []struct {
		encoding Encoding
		text     string
	}{
		{Hex, hex.EncodeToString(raw[:])},
		{Hex, "0x" + strings.ReplaceAll(fmt.Sprintf("% X", raw), " ", ":")},
		{Base64, base64.StdEncoding.EncodeToString(raw[:])},
		{Base64, base64.RawURLEncoding.EncodeToString(raw[:])},
	} {
		for how, content := range textfiletest.Variants(c.text + "\n") {
			f, err := Read(content, Options{Type: hsm.AES256, Encoding: c.encoding})
			if err != nil || !bytes.Equal(f.Keys[0].Private.(keyblob.AES).Key, raw[:]) {
				t.Errorf("%s, %s: %v", c.encoding, how, err)
			}
			if _, err := Read(content, with(hsm.AES256)); err == nil || !strings.Contains(err.Error(), "--encoding") {
				t.Errorf("%s, %s, without an encoding: %v", c.encoding, how, err)
			}
		}
	}
}

// An application may use a text as its key, even one that is valid hexadecimal or base64.
func TestATextIsAKeyOnlyOnRequest(t *testing.T) {
	text := strings.Repeat("ab", 16)
	for _, content := range []string{text, text + "\n", text + "\r\n", "\uFEFF" + text} {
		f, err := Read([]byte(content), Options{Type: hsm.HMAC256, Encoding: Text})
		if err != nil || string(f.Keys[0].Private.(keyblob.HMAC).Key) != text {
			t.Errorf("%q: %v", content, err)
		}
	}
	for _, content := range []string{text, text[1:] + "\n"} { // both have the size of the key
		if _, err := Read([]byte(content), with(hsm.HMAC256)); err == nil || !strings.Contains(err.Error(), "--encoding") {
			t.Errorf("%q without an encoding: %v", content, err)
		}
		f, err := Read([]byte(content), Options{Type: hsm.HMAC256, Encoding: Raw})
		if err != nil || string(f.Keys[0].Private.(keyblob.HMAC).Key) != content {
			t.Errorf("%q as raw bytes: %v", content, err)
		}
	}
	if _, err := Read([]byte("secret"), Options{Type: hsm.AES128, Encoding: Hex}); err == nil || strings.Contains(err.Error(), "'s'") {
		t.Errorf("invalid hexadecimal: %v", err)
	}
}

// No key of random bytes is taken for a text, or for another format.
func TestAnyBytesAreAnAESKey(t *testing.T) {
	random := mathrand.NewChaCha8([32]byte{1})
	for i := range 3000 {
		keyType := []hsm.KeyType{hsm.AES128, hsm.AES192, hsm.AES256}[i%3]
		raw := make([]byte, keyType.Bits()/8)
		random.Read(raw)
		copy(raw, [][]byte{nil, {0x30, byte(len(raw) - 2), 2, 1, 3, 4, byte(len(raw) - 7)}, {0xff, 0xfe}, {'{'}, {0xfe, 0xed, 0xfe, 0xed}}[i%5])
		if f, err := Read(raw, with(keyType)); err != nil || !bytes.Equal(f.Keys[0].Private.(keyblob.AES).Key, raw) {
			t.Fatalf("%x: %v", raw, err)
		}
	}
}

func vaultExport(kind string, keys ...string) string {
	var versions []string
	for i, key := range keys {
		versions = append(versions, fmt.Sprintf(`"%d":%q`, 10-8*i, key))
	}
	return fmt.Sprintf(`{"request_id":"x","data":{"name":"k","type":%q,"keys":{%s}},"warnings":null}`, kind, strings.Join(versions, ","))
}

func TestExportsOfVault(t *testing.T) {
	aes := func(b byte) string { return base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{b}, 32)) }
	for how, content := range textfiletest.Variants(vaultExport("aes256-gcm96", aes(10), aes(2))) {
		f, err := Read(content, with(""))
		if err != nil || !slices.Equal(f.Versions, []uint32{2, 10}) || f.Keys[0].Private.(keyblob.AES).Key[0] != 2 {
			t.Errorf("%s: %v", how, err)
		} else if !strings.Contains(fmt.Sprint(f.Warnings), "is missing version 1, versions 3 to 9.") {
			t.Errorf("%s: warnings %q", how, f.Warnings)
		}
	}
	if missing := missingVersions([]uint32{1, 2, 3}); missing != "" {
		t.Errorf("a whole export lacks %s", missing)
	}
	text, source := sec1(t)
	if f, err := Read([]byte(vaultExport("ecdsa-p256", text)), with("")); err != nil || f.Keys[0].Source != source {
		t.Errorf("ECDSA: %v", err)
	}
	block, _ := pem.Decode([]byte(text))
	der := base64.StdEncoding.EncodeToString(block.Bytes)
	if f, err := Read([]byte(vaultExport("ecdsa-p256", der)), with("")); err != nil || f.Keys[0].Source != source {
		t.Errorf("ECDSA with format=der: %v", err)
	}
	edwards := base64.StdEncoding.EncodeToString(ed25519.NewKeyFromSeed(make([]byte, 32)))
	if f, err := Read([]byte(vaultExport("ed25519", edwards)), with("")); err != nil || f.Keys[0].Type != hsm.Ed25519 {
		t.Errorf("Ed25519: %v", err)
	}
}

func refusals(t testing.TB) map[string]string {
	text, _ := sec1(t)
	other, _ := sec1(t)
	zeros := base64.StdEncoding.EncodeToString(make([]byte, 32))
	return map[string]string{
		"":                       "unknown file format",
		text + other:             "2 private keys",
		text[:len(text)-40]:      "damaged or has no END line",
		strings.Repeat("ab", 16): "pass --type",
		zeros:                    "pass --type",

		"Key  Value\n---  -----\nkeys  map[1:" + text + " 2:" + other + "]": "the JSON of a Vault export",

		strings.ReplaceAll(text, "EC PRIVATE", "PUBLIC"):               "only a PUBLIC KEY",
		"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----": "the PRIVATE KEY PEM block is damaged",
		vaultExport("chacha20-poly1305", zeros):                        `not supported: key type "chacha20-poly1305"`,
		vaultExport("ed25519", zeros):                                  "not a valid private key",
		`{"data":{"type":"aes256-gcm96","keys":{"1":1700000000}}}`:     "read export/encryption-key/NAME",
	}
}

func TestRefusalsNameTheirCause(t *testing.T) {
	for content, want := range refusals(t) {
		if _, err := Read([]byte(content), with("")); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q: %v", want, err)
		}
	}
	// 32 digits are half of such a key, and never its bytes.
	_, err := Read([]byte(strings.Repeat("ab", 16)), Options{Type: hsm.AES256, Encoding: Hex})
	if err == nil || !strings.Contains(err.Error(), "the file has 16 bytes") {
		t.Error(err)
	}
}

// Each command writes the key of the file "key" in another way.
func TestFilesOfOtherPrograms(t *testing.T) {
	testtier.Programs(t, "openssl", "ssh-keygen")
	t.Parallel()
	dir := t.TempDir()
	run := func(command string) []byte {
		t.Helper()
		shell := exec.Command("sh", "-ec", command)
		shell.Dir = dir
		if said, err := shell.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", command, err, said)
		}
		content, _ := os.ReadFile(filepath.Join(dir, "out"))
		return content
	}
	const pkcs12, pkcs8 = "openssl pkcs12 -export -inkey key -in crt -out out ", "openssl pkcs8 -topk8 -in key -out out "
	for _, algorithm := range []string{"RSA", "EC -pkeyopt ec_paramgen_curve:P-384", "ED25519"} {
		source := sha256.Sum256(run("openssl genpkey -out key -algorithm " + algorithm + "; openssl req -x509 -key key -subj /CN=x -out crt;" +
			"openssl pkey -in key -pubout -outform der -out out"))
		commands := map[string]int{ // with the number of certificates
			"cat crt key > out": 1, "openssl pkey -in key -outform der -out out": 0,
			pkcs8 + "-passout pass:sécret": 0, pkcs8 + "-passout pass:sécret -outform der -v2 des3": 0, pkcs8 + "-passout pass:sécret -scrypt": 0,
			pkcs12 + "-passout pass:sécret": 1, pkcs12 + "-passout pass:": 1, pkcs12 + "-passout pass:sécret -legacy": 1,
		}
		if algorithm != "ED25519" {
			commands["openssl pkey -in key -traditional -aes128 -passout pass:sécret -out out"] = 0
			commands["rm out; cp key out; chmod 600 out; ssh-keygen -p -a 1 -N sécret -f out"] = 0
		}
		for command, certificates := range commands {
			content := run(command)
			if f, err := Read(content, with("", "wrong", "sécret")); err != nil || f.Keys[0].Source != source || len(f.Certificates) != certificates {
				t.Errorf("%s: %s: %v", algorithm, command, err)
			}
			if _, err := Read(content, with("", "wrong")); strings.Contains(command, "sécret") && !errors.Is(err, ErrPassphrase) {
				t.Errorf("%s: %s: with a wrong passphrase: %v", algorithm, command, err)
			}
		}
	}
	if f, err := Read(run("rm out; ssh-keygen -q -t ed25519 -N '' -f out"), with("")); err != nil || f.Keys[0].Type != hsm.Ed25519 {
		t.Errorf("OpenSSH: %v", err)
	}
	for command, want := range map[string]string{
		"openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:brainpoolP320r1 -out out": "not supported",
		"openssl genpkey -algorithm X25519 -out out":                                        "not supported",
		"openssl genrsa -out out 1536":                                                      "a key of type rsa-1536",
		"openssl x509 -in crt -outform der -out out":                                        "expected a private key",
		pkcs8 + "-passout pass:sécret -v1 PBE-SHA1-3DES":                                    "pipe it through openssl pkey",
	} {
		if _, err := Read(run(command), with("", "sécret")); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: want %q: %v", command, want, err)
		}
	}
}

// No passphrase is given: a file decides how long its key derivation takes.
func FuzzRead(f *testing.F) {
	text, _ := sec1(f)
	block, _ := pem.Decode([]byte(text))
	f.Add([]byte(text))
	f.Add(block.Bytes)
	f.Add(secp256k1SEC1(1))
	f.Add(convertSEC1(secp256k1SEC1(1)))
	for content := range refusals(f) {
		f.Add([]byte(content))
	}
	for _, content := range costlyFiles(f) {
		f.Add(content)
	}
	f.Fuzz(func(t *testing.T, content []byte) {
		before := bytes.Clone(content)
		file, err := Read(content, with(""))
		if !bytes.Equal(content, before) {
			t.Error("the content was changed")
		}
		if err == nil && (len(file.Keys) == 0 || file.Keys[0].Type.Family() == "" || len(file.Keys) != max(1, len(file.Versions))) {
			t.Errorf("%d keys in %s", len(file.Keys), file.Format)
		}
	})
}

func TestAnExportOfVaultWarnsOfWhatItCannotShow(t *testing.T) {
	ec, _ := sec1(t)
	encode, seed := base64.StdEncoding.EncodeToString, []byte(rand.Text() + rand.Text())[:32]
	for _, row := range []struct {
		kind, key string
		derivable bool
	}{
		{"aes256-gcm96", encode(seed), true}, {"ed25519", encode(ed25519.NewKeyFromSeed(seed)), true},
		{"hmac", encode(seed), false}, {"ecdsa-p256", ec, false},
	} {
		f, err := Read([]byte(vaultExport(row.kind, row.key)), with(""))
		if err != nil {
			t.Fatal(err)
		}
		if said := fmt.Sprint(f.Warnings); strings.Contains(said, "derived") != row.derivable || !strings.Contains(said, "settings") {
			t.Errorf("%s: %s", row.kind, said)
		}
	}
}
