package standalone_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm/standalone"
)

func TestOnlyAThresholdOfSharesReconstructs(t *testing.T) {
	shares := must(standalone.GenerateShares(3, 5))
	want := must(standalone.Reconstruct(shares...))
	for mask := range 1 << len(shares) {
		var subset [][]byte
		for i, share := range shares {
			if mask&(1<<i) != 0 {
				subset = append(subset, []byte(string(share)+"\r\n")) // as an editor saves it
			}
		}
		got, err := standalone.Reconstruct(subset...)
		if len(subset) >= 3 && !got.Equal(want) {
			t.Errorf("shares %05b did not yield the DKEK: %v", mask, err)
		}
		if len(subset) < 3 && (got != nil || !errors.Is(err, dkek.TooFewShares)) {
			t.Errorf("shares %05b: got %v, want too few shares", mask, err)
		}
	}
	if want.Equal(newDKEK()) {
		t.Error("two sets of shares have the same DKEK")
	}
}

func TestReconstructRejectsBadShares(t *testing.T) {
	shares := must(standalone.GenerateShares(3, 5))
	for want, third := range map[dkek.Reason][]byte{
		dkek.WrongSharing: must(standalone.GenerateShares(3, 5))[2],
		dkek.Duplicate:    shares[0],
		dkek.Truncated:    shares[2][:40],
		dkek.BadFormat:    nil,
		dkek.BadLength:    bytes.Repeat(shares[2], 100),
	} {
		if key, err := standalone.Reconstruct(shares[0], shares[1], third); key != nil || !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
	for i := range shares[2] {
		mistyped := bytes.Clone(shares[2])
		mistyped[i] ^= 1
		if _, err := standalone.Reconstruct(shares[0], shares[1], mistyped); err == nil {
			t.Errorf("a wrong character at offset %d was accepted", i)
		}
	}
}

func TestGenerateSharesRejectsBadCounts(t *testing.T) {
	for _, c := range [][2]int{{5, 3}, {1, 5}, {3, 256}, {-1, 5}, {3, -1}} {
		if _, err := standalone.GenerateShares(c[0], c[1]); err == nil {
			t.Errorf("%d of %d shares were generated", c[0], c[1])
		}
	}
}

func TestReconstructGivesNoAdviceForAClustersOperators(t *testing.T) {
	shares := must(standalone.GenerateShares(3, 5))
	for want, given := range map[string][][]byte{
		"too few shares (2 of 3): pass more shares of the same set": shares[:2],
		"wrong length: pass the text of exactly one share":          {bytes.Repeat(shares[0], 100)},
	} {
		if _, err := standalone.Reconstruct(given...); err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
