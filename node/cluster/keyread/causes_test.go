package keyread

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/ed25519"
	kdf "crypto/pbkdf2"
	"crypto/sha1"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// Imports and callers' keys get the same answer for one file.
func TestTheRightPassphraseIsNotCalledWrong(t *testing.T) {
	testtier.Programs(t, "openssl")
	t.Parallel()
	const (
		generate = "openssl genpkey -out key -algorithm "
		curve    = generate + "EC -pkeyopt ec_paramgen_curve:"
		encrypt  = "; openssl pkey -in key -passout pass:right -aes256"
		bundle   = "; openssl req -x509 -key key -subj /CN=x -set_serial -5 -out crt" +
			"; openssl pkcs12 -export -inkey key -in crt -passout pass:right"
	)
	for _, c := range []struct{ command, refusal string }{
		{curve + "P-256 -pkeyopt ec_param_enc:explicit" + encrypt, "named_curve"},
		{curve + "brainpoolP320r1" + encrypt, "brainpoolP320r1"},
		{curve + "brainpoolP256t1" + encrypt + " -traditional", "1.3.36.3.3.2.8.1.1.8"},
		{curve + "sect283k1" + encrypt, "1.3.132.0.16"},
		{generate + "ed448" + encrypt, "Ed448"},
		{generate + "ed448" + bundle, "openssl pkcs12 -nodes"},
		{generate + "rsa-pss -pkeyopt rsa_keygen_bits:1024" + encrypt, "RSA-PSS"},
		{curve + "P-256; openssl pkey -in key -passout pass:right -camellia256 -traditional", "openssl pkey"},
		{curve + "P-256; openssl pkcs8 -topk8 -in key -passout pass:right -v2prf hmacWithSHA512", ""},
		{curve + "P-256" + bundle, "openssl pkcs12 -nodes"}, // crypto/x509 refuses the negative serial number
		{curve + "P-256" + bundle + " | openssl pkcs12 -nodes -passin pass:right", ""},
		{curve + "P-256" + bundle + " -out p12; openssl x509 -in crt -trustout; cat key", ""},
	} {
		shell := exec.Command("sh", "-ec", c.command)
		shell.Dir = t.TempDir()
		content, err := shell.Output()
		if err != nil {
			t.Fatalf("%s: %v", c.command, err)
		}
		check := func(err error) {
			if (err == nil) != (c.refusal == "") || err != nil && !strings.Contains(err.Error(), c.refusal) {
				t.Errorf("%s: want %q: %v", c.command, c.refusal, err)
			}
		}
		options := with("", "wrong", "right")
		f, err := Read(content, options)
		check(err)
		if !strings.Contains(c.command, bundle) {
			_, err = callerkey.Parse(content, options.Passphrases)
			check(err)
		} else if err == nil && (len(f.Certificates) != 1 || f.Certificates[0].SerialNumber.Int64() != -5) {
			t.Errorf("%s: the certificate is lost", c.command)
		}
	}
}

// costlyFiles returns files by the value that their refusal names.
func costlyFiles(t testing.TB) map[string][]byte {
	type oid = asn1.ObjectIdentifier
	sequence := func(parts ...any) asn1.RawValue {
		der, err := asn1.Marshal(parts)
		if err != nil {
			t.Fatal(err)
		}
		return asn1.RawValue{FullBytes: der}
	}
	block := make([]byte, 16)
	pkcs8 := func(derivation oid, values ...any) asn1.RawValue {
		return sequence(sequence(oid{1, 2, 840, 113549, 1, 5, 13}, sequence(
			sequence(derivation, sequence(values...)), sequence(oid{2, 16, 840, 1, 101, 3, 4, 1, 2}, block))), block)
	}
	pkcs12 := func(inner asn1.RawValue, rounds int) []byte {
		return sequence(3, sequence(inner.FullBytes), sequence(sequence(), block, rounds)).FullBytes
	}
	pbkdf2, scrypt := oid{1, 2, 840, 113549, 1, 5, 12}, oid{1, 3, 6, 1, 4, 1, 11591, 4, 11}
	hidden := pkcs8(pbkdf2, block, 20000005).FullBytes
	hidden = append(hidden, make([]byte, 16-len(hidden)%16)...)
	key, _ := kdf.Key(sha1.New, "", block, 1, 16)
	encryption, _ := aes.NewCipher(key)
	cipher.NewCBCEncrypter(encryption, block).CryptBlocks(hidden, hidden)
	var scheme asn1.RawValue
	_, _ = asn1.Unmarshal(pkcs8(pbkdf2, block, 1).FullBytes[2:], &scheme)
	part := sequence(oid{1, 2, 840, 113549, 1, 7, 1}, scheme, asn1.RawValue{Class: 2, Bytes: hidden})
	legacy := func(content oid, password []byte, rounds int) []byte {
		return pkcs12(sequence(content, sequence(oid{1, 2, 840, 113549, 1, 12, 1, 3}, sequence(block, 1)),
			sealedWith3DES(pkcs8(pbkdf2, block, rounds).FullBytes, block, password)), 1)
	}
	return map[string][]byte{
		"20000006 rounds":   legacy(oid{1, 2, 840, 113549, 1, 7, 1}, []byte{0, 0}, 20000006),
		"20000007 rounds":   legacy(oid{1, 2, 3}, nil, 20000007),
		"20000005 rounds":   pkcs12(part, 1),
		"3 encrypted parts": pkcs12(sequence(part, part, part), 1),
		"N=2097152":         pkcs8(scrypt, block, 1<<21, 8, 1).FullBytes,
		"p=1000":            pkcs8(scrypt, block, 1<<14, 8, 1000).FullBytes,
		"p=16777216":        pkcs8(scrypt, block, 2, 1, 1<<24).FullBytes,
		"r=4294967296":      pkcs8(scrypt, block, int64(1<<32), int64(1<<32), 1).FullBytes,
		"20000001 rounds":   pkcs8(pbkdf2, block, 20000001).FullBytes,
		"20000002 rounds":   pkcs12(sequence(), 20000002),
		"20000003 rounds":   pkcs12(pkcs8(pbkdf2, block, 20000003), 1),
		"20000004 rounds":   pkcs12(sequence(oid{1, 2, 840, 113549, 1, 12, 1, 3}, sequence(block, 20000004)), 1),
	}
}

func TestCostlyFilesAreRefused(t *testing.T) {
	for want, content := range costlyFiles(t) { // before a passphrase is asked for
		if _, err := Read(content, with("")); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q: %v", want, err)
		}
	}
	block, err := ssh.MarshalPrivateKeyWithPassphrase(ed25519.NewKeyFromSeed(make([]byte, 32)), "", []byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	_, err = Read(pem.EncodeToMemory(block), with("", "y"))
	if err == nil || err.Error() != "the passphrase is wrong, or the file is damaged" {
		t.Errorf("a wrong passphrase: %v", err)
	}
	rounds := strings.Index(string(block.Bytes), "bcrypt") + len("bcrypt") + 4 + 4 + 16 // two lengths and the salt
	copy(block.Bytes[rounds:], "\x00\x00\x08\x01")
	_, err = Read(pem.EncodeToMemory(block), with("", "x"))
	if err == nil || errors.Is(err, ErrPassphrase) || !strings.Contains(err.Error(), "rounds 2049") {
		t.Errorf("OpenSSH: %v", err)
	}
}
