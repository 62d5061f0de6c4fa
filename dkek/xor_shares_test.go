package dkek_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
)

func TestImportIsTheXOROfAll(t *testing.T) {
	var shares []*dkek.Secret
	var plain [][]byte
	for range 3 {
		s := secret.Random(dkek.Size)
		shares = append(shares, s)
		s.With(func(p []byte) { plain = append(plain, bytes.Clone(p)) })
		whole, err := dkek.CombineXORShares(shares)
		if err != nil {
			t.Fatal(err)
		}
		if got := reveal(whole); !bytes.Equal(got, xor(plain...)) {
			t.Errorf("%d shares: not their XOR", len(shares))
		}
	}
}

func TestImportRefuses(t *testing.T) {
	one, other := secret.Random(dkek.Size), secret.Random(dkek.Size)
	both, err := dkek.CombineXORShares([]*dkek.Secret{one, other})
	if err != nil {
		t.Fatal(err)
	}
	wiped := secret.Random(dkek.Size)
	wiped.Wipe()
	for name, c := range map[string]struct {
		shares []*dkek.Secret
		want   dkek.Reason
	}{
		"none":      {nil, dkek.TooFewShares},
		"short":     {[]*dkek.Secret{one, secret.Random(31)}, dkek.BadLength},
		"wiped":     {[]*dkek.Secret{one, wiped}, dkek.BadLength},
		"one twice": {[]*dkek.Secret{one, other, one.Clone()}, dkek.Duplicate},
		"zeros":     {[]*dkek.Secret{secret.New(dkek.Size)}, dkek.AllZero},
		"cancelled": {[]*dkek.Secret{one, other, both}, dkek.AllZero},
	} {
		if got, err := dkek.CombineXORShares(c.shares); !errors.Is(err, c.want) || got != nil {
			t.Errorf("%s: %v, want %s", name, err, c.want)
		}
	}
}

func TestParseKCV(t *testing.T) {
	want := dkek.KCV{0x1A, 0xA7, 0xFB, 0x4A, 0x1C, 0x9B, 0x1F, 0x44}
	for _, text := range []string{"1AA7FB4A1C9B1F44", "1aa7fb4a1c9b1f44"} {
		if got, err := dkek.ParseKCV(text); err != nil || got != want {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "1AA7", "1AA7FB4A1C9B1F4", "1AA7FB4A1C9B1F4G", "1AA7FB4A1C9B1F4400", "0000000000000000", "66687AADF862BD77"} {
		if got, err := dkek.ParseKCV(text); err == nil || got != (dkek.KCV{}) {
			t.Errorf("%q is read as %v", text, got)
		}
	}
	if kcv := dkek.KCVOf(secret.New(dkek.Size)); !kcv.OfZeros() || want.OfZeros() {
		t.Errorf("a DKEK of zeros has %v", kcv)
	}
}
