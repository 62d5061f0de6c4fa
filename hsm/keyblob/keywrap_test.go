package keyblob_test

import (
	"bytes"
	"crypto/aes"
	"encoding/hex"
	"errors"
	"os/exec"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// The vectors of RFC 5649, section 6.
func TestKeyWrapVectors(t *testing.T) {
	block, err := aes.NewCipher(fromHex(t, "5840df6e29b02af1ab493b705bf16ea1ae8338f4dcc176a8"))
	if err != nil {
		t.Fatal(err)
	}
	for key, want := range map[string]string{
		"c37b7e6492584340bed12207808941155068f738": "138bdeaa9b8fa7fc61f97742e72248ee5ae6ae5360d1ae6a5f54f373fa543b6a",
		"466f7250617369": "afbeb0f07dfbf5419200f2ccb50bb24f",
	} {
		wrapped, err := keyblob.WrapKey(block, fromHex(t, key))
		if err != nil || hex.EncodeToString(wrapped) != want {
			t.Errorf("%s: got %x, %v", key, wrapped, err)
		}
		if back, err := keyblob.UnwrapKey(block, wrapped); err != nil || hex.EncodeToString(back) != key {
			t.Errorf("%s: came back as %x, %v", key, back, err)
		}
	}
}

// openssl wraps keys of each length modulo 8 to the same bytes.
func TestKeyWrapIsOpenSSLs(t *testing.T) {
	testtier.Programs(t, "openssl")
	key := random(32)
	block, err := aes.NewCipher(key)
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range []int{1, 7, 8, 9, 16, 20, 24, 32, 67, 138, 1218, 2374} {
		plaintext := random(n)
		wrapped, err := keyblob.WrapKey(block, plaintext)
		if err != nil {
			t.Fatal(err)
		}
		command := exec.Command("openssl", "enc", "-e", "-id-aes256-wrap-pad", "-K", hex.EncodeToString(key), "-iv", "a65959a6")
		command.Stdin = bytes.NewReader(plaintext)
		if want, err := command.Output(); err != nil || !bytes.Equal(wrapped, want) {
			t.Errorf("%d bytes: openssl wraps to other bytes (%v)", n, err)
		}
		if back, err := keyblob.UnwrapKey(block, wrapped); err != nil || !bytes.Equal(back, plaintext) {
			t.Errorf("%d bytes cannot be unwrapped: %v", n, err)
		}
	}
}

func TestUnwrapKeyRefuses(t *testing.T) {
	block, err := aes.NewCipher(random(32))
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range []int{5, 20} {
		wrapped, err := keyblob.WrapKey(block, random(n))
		if err != nil {
			t.Fatal(err)
		}
		for bit := range 8 * len(wrapped) {
			changed := bytes.Clone(wrapped)
			changed[bit/8] ^= 1 << (bit % 8)
			if _, err := keyblob.UnwrapKey(block, changed); !errors.Is(err, keyblob.ErrDamaged) {
				t.Fatalf("bit %d of %d bytes: %v", bit, n, err)
			}
		}
		for size := range wrapped {
			if _, err := keyblob.UnwrapKey(block, wrapped[:size]); !errors.Is(err, keyblob.ErrDamaged) {
				t.Fatalf("cut to %d bytes: %v", size, err)
			}
		}
	}
	for name, initial := range map[string]string{
		"length zero": "a65959a600000000", "a length of the block before": "a65959a600000008",
		"a length over the end": "a65959a600000011", "something in the padding": "a65959a60000000f",
	} {
		wrapped := rawWrap(block, append(fromHex(t, initial), bytes.Repeat([]byte{1}, 16)...))
		if _, err := keyblob.UnwrapKey(block, wrapped); !errors.Is(err, keyblob.ErrDamaged) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := keyblob.WrapKey(block, nil); err == nil {
		t.Error("nothing was wrapped")
	}
}
