package dkek

import (
	"bytes"
	"testing"

	"github.com/hashicorp/vault/shamir"

	"github.com/keycustodian/keycustodian/internal/secret"
)

func TestFewerThanThresholdDoNotInterpolate(t *testing.T) {
	const holders = 7
	reveal := func(s *Secret) (content []byte) {
		defer s.Wipe()
		s.With(func(p []byte) { content = bytes.Clone(p) })
		return content
	}
	for threshold := 2; threshold <= holders; threshold++ {
		s := secret.Random(Size)
		points, err := shamirSplit(s, holders, threshold)
		if err != nil {
			t.Fatal(err)
		}
		want := reveal(s)
		var known [][]byte
		for _, point := range points {
			known = append(known, reveal(point))
			got := known[0][:Size] // one point interpolates to its own value
			if len(known) > 1 {
				got, err = shamir.Combine(known)
			}
			if gives := bytes.Equal(got, want); err != nil || gives != (len(known) >= threshold) {
				t.Errorf("threshold %d: %d points give the secret: %v, %v", threshold, len(known), gives, err)
			}
		}
	}
}
