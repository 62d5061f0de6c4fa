package cli

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"math/rand/v2"
	"testing"

	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
)

func TestDecodeValueReadsEachFormAsPeopleSaveIt(t *testing.T) {
	random := rand.NewChaCha8([32]byte{1})
	for size := 28; size < 100; size++ { // 28 bytes is the shortest ciphertext
		value := make([]byte, size)
		random.Read(value)
		check := func(form string, content []byte, wantVersion uint32) {
			if got, version := DecodeValue(content); !bytes.Equal(got, value) || version != wantVersion {
				t.Errorf("%s: %q gives %x and version %d", form, content, got, version)
			}
		}
		check("binary", value, 0)
		check("base64url", []byte(base64.RawURLEncoding.EncodeToString(value)), 0)
		for text, version := range map[string]uint32{
			hex.EncodeToString(value) + "\n":                0,
			base64.StdEncoding.EncodeToString(value) + "\n": 0,
			string(EncodeValue(value, uint32(size))):        uint32(size),
		} {
			for how, saved := range textfiletest.Variants(text) {
				check(how, saved, version)
			}
		}
	}
}

func FuzzDecodeValue(f *testing.F) {
	f.Add([]byte("vault:v12:AAEC\n"))
	f.Add([]byte("\xff\xfe0\x001\x00"))
	f.Fuzz(func(t *testing.T, content []byte) {
		value, _ := DecodeValue(content)
		if again, version := DecodeValue(EncodeValue(value, 7)); !bytes.Equal(again, value) || version != 7 {
			t.Fatalf("%x is read back as %x with version %d", value, again, version)
		}
	})
}
