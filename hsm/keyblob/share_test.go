package keyblob

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// These tests are inside the package for one reason: the round count is fixed by the
// format and not open to callers. A few rounds show everything except the count.

// Files that another program made with a given number of rounds open.
func TestOpenForeignShare(t *testing.T) {
	password, share := "Straße 42", secret.Random(DKEKSize)
	var text string
	share.With(func(p []byte) { text = hex.EncodeToString(p) })
	for _, rounds := range []int{1, 2, 1000} {
		file := pythonShare(t, password, "0102030405060708", text, rounds)
		opened, err := openShare(t.Context(), secret.Take([]byte(password)), file, nil, rounds)
		if err != nil {
			t.Fatalf("%d rounds: %v", rounds, err)
		}
		if !opened.Equal(share) {
			t.Errorf("%d rounds: another share", rounds)
		}
	}
}

// testdata/blob.py made this file once from the bytes 00 to 1f, with the format's
// ten million rounds.
func TestOpenShareInFull(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("takes seconds")
	}
	file, err := hex.DecodeString("53616c7465645f5f0102030405060708" +
		"2f15423e1f23eadae79222e54d238123c415547f3452d4b05a8d4c5b5509f4fb2442c03a29e87444073666fca21564b1")
	if err != nil {
		t.Fatal(err)
	}
	steps, last, total := 0, 0, 0
	share, err := OpenShare(t.Context(), secret.Take([]byte("Straße 42")), file, func(done, of int) { steps++; last, total = done, of })
	if err != nil {
		t.Fatal(err)
	}
	want := secret.New(DKEKSize)
	want.With(func(p []byte) {
		for i := range p {
			p[i] = byte(i)
		}
	})
	if !share.Equal(want) {
		t.Error("another share")
	}
	if total != 30_000_000 || last != total || steps < 100 {
		t.Errorf("progress ended at %d of %d after %d steps", last, total, steps)
	}
}

// This uses the openssl command itself, which supports only one round.
func TestOpenSSLOpensShare(t *testing.T) {
	testtier.Programs(t, "openssl")
	share := secret.Random(DKEKSize)
	file, err := sealShare(t.Context(), secret.Take([]byte("pa55word")), share, 1)
	if err != nil {
		t.Fatal(err)
	}
	command := exec.Command("openssl", "enc", "-d", "-aes-256-cbc", "-md", "md5", "-pass", "pass:pa55word")
	command.Stdin = bytes.NewReader(file)
	plain, err := command.Output()
	if err != nil {
		t.Fatal(err)
	}
	if !secret.Take(plain).Equal(share) {
		t.Error("another share")
	}
}

func TestShareRefuses(t *testing.T) {
	ctx, password, share := t.Context(), secret.Take([]byte("right")), secret.Random(DKEKSize)
	file, err := sealShare(ctx, password, share, 2)
	if err != nil {
		t.Fatal(err)
	}
	if len(file) != ShareFile {
		t.Errorf("%d bytes", len(file))
	}
	if _, err := openShare(ctx, secret.Take([]byte("wrong")), file, nil, 2); !errors.Is(err, ErrWrongPassword) {
		t.Errorf("wrong password: %v", err)
	}
	for name, bad := range map[string][]byte{
		"empty": nil, "short": file[:63], "long": append(bytes.Clone(file), 0), "no magic": append([]byte("salted__"), file[8:]...),
	} {
		if _, err := openShare(ctx, password, bad, nil, 2); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// A flipped bit in the last block but one flips the same bit of the padding.
	changed := bytes.Clone(file)
	changed[33] ^= 1
	if opened, err := openShare(ctx, password, changed, nil, 2); err == nil && opened.Equal(share) {
		t.Error("a changed file gave the share")
	}
	changed = bytes.Clone(file)
	changed[50] ^= 1
	if _, err := openShare(ctx, password, changed, nil, 2); !errors.Is(err, ErrWrongPassword) {
		t.Errorf("changed padding: %v", err)
	}
	if _, err := sealShare(ctx, password, secret.Random(31), 2); err == nil {
		t.Error("sealed 31 bytes")
	}
	if _, err := sealShare(ctx, new(secret.Bytes), share, 2); err == nil {
		t.Error("sealed under an empty password")
	}
}

// A derivation, which takes seconds, stops within one progress report when its context ends.
func TestShareIsCancelled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	reached, rounds := 0, 0
	_, err := NewShareKey(ctx, secret.Take([]byte("pa55word")), func(done, total int) { reached, rounds = done, total; cancel() })
	if !errors.Is(err, context.Canceled) || reached != progressRounds || rounds != 30_000_000 {
		t.Errorf("got %v at %d rounds of %d", err, reached, rounds)
	}
}

func FuzzOpenShare(f *testing.F) {
	file, err := sealShare(f.Context(), secret.Take([]byte("p")), secret.Random(DKEKSize), 1)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(file, []byte("p"))
	f.Fuzz(func(t *testing.T, file, password []byte) {
		opened, err := openShare(t.Context(), secret.Take(bytes.Clone(password)), file, nil, 1)
		if err == nil && opened.Len() != DKEKSize {
			t.Errorf("a share of %d bytes", opened.Len())
		}
	})
}

func pythonShare(t *testing.T, password, salt, share string, rounds int) []byte {
	t.Helper()
	testtier.Programs(t, "python3", "openssl")
	input, err := json.Marshal([]map[string]any{{
		"op": "share", "password": hex.EncodeToString([]byte(password)), "salt": salt, "share": share, "rounds": rounds,
	}})
	if err != nil {
		t.Fatal(err)
	}
	command := exec.Command("python3", "testdata/blob.py")
	command.Stdin, command.Stderr = bytes.NewReader(input), os.Stderr
	output, err := command.Output()
	if err != nil {
		t.Fatal(err)
	}
	var answers []struct {
		File string `json:"file"`
	}
	if err := json.Unmarshal(output, &answers); err != nil {
		t.Fatal(err)
	}
	file, err := hex.DecodeString(answers[0].File)
	if err != nil {
		t.Fatal(err)
	}
	return file
}

// The holder of the password derives the key, and the holder of the share encrypts with
// it. The file is the same as from one caller with both.
func TestShareKey(t *testing.T) {
	ctx, password, share := t.Context(), secret.Take([]byte("right")), secret.Random(DKEKSize)
	key, err := newShareKey(ctx, password, nil, 2)
	if err != nil {
		t.Fatal(err)
	}
	file, err := SealShareWith(key, share)
	if err != nil {
		t.Fatal(err)
	}
	if opened, err := openShare(ctx, password, file, nil, 2); err != nil || !opened.Equal(share) {
		t.Errorf("by the password: %v", err)
	}
	if opened, err := OpenShareWith(key, file); err != nil || !opened.Equal(share) {
		t.Errorf("by the key: %v", err)
	}
	other, err := newShareKey(ctx, password, nil, 2)
	if err != nil {
		t.Fatal(err)
	}
	if other.Equal(key) {
		t.Error("the same salt twice")
	}
	if _, err := OpenShareWith(other, file); !errors.Is(err, ErrWrongPassword) {
		t.Errorf("by another key: %v", err)
	}
	if _, err := OpenShareWith(key, file[1:]); !errors.Is(err, ErrMalformed) {
		t.Errorf("cut: %v", err)
	}
	if _, err := OpenShareWith(secret.Random(ShareKeySize-1), file); err == nil {
		t.Error("opened by a short key")
	}
	if _, err := SealShareWith(secret.Random(ShareKeySize-1), share); err == nil {
		t.Error("sealed by a short key")
	}
	if _, err := SealShareWith(key, secret.Random(DKEKSize-1)); err == nil {
		t.Error("sealed 31 bytes")
	}
}

// sealShare returns a share file whose key derivation has the given number of rounds.
func sealShare(ctx context.Context, password, share *secret.Bytes, rounds int) ([]byte, error) {
	key, err := newShareKey(ctx, password, nil, rounds)
	if err != nil {
		return nil, err
	}
	defer key.Wipe()
	return SealShareWith(key, share)
}
