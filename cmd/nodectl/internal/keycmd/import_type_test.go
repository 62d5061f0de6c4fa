package keycmd

import (
	"bytes"
	"encoding/hex"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
)

// With --trust-type the file for the import says the given type. A file that has a type, and a
// key whose blob shows it, stay unchanged.
func TestABareBlobThatSaysItsType(t *testing.T) {
	long := append(wrappedAES(), make([]byte, 16)...)
	file, err := embedKeyType(long, hsm.AES192)
	if err != nil {
		t.Fatal(err)
	}
	if read, err := keyfile.Read(file); err != nil || read.Type != hsm.AES192 {
		t.Errorf("%+v, %v", read, err)
	}
	if again, err := embedKeyType(file, hsm.AES256); err != nil || !bytes.Equal(again, file) {
		t.Errorf("a file that says its type is changed: %v", err)
	}
}

// wrappedAES returns bytes in the format of a wrapped AES-128 key.
func wrappedAES() []byte {
	blob, _ := hex.DecodeString("01020304050607080F00086086480165030401" + "000000000000" + strings.Repeat("11", 32) + strings.Repeat("22", 16))
	return blob
}
