package dkek_test

import (
	"bytes"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
)

func TestARemainderNeedsTheDKEK(t *testing.T) {
	for _, dealers := range []int{1, 3} {
		s := deal(t, firstPlan(dealers, 1), nil)
		box, former := newBox(t, 1), secret.Random(dkek.Size)
		key, remainder, err := s.bundles[id(1)].Split(s.Sharing)
		check(t, err)
		reopen := func() *dkek.Remainder {
			content, err := remainder.SealAtRest(box)
			check(t, err)
			file, err := dkek.ParseShareFile(content)
			check(t, err)
			if _, err := file.Open(box); err == nil || file.WithheldKCV != dkek.KCVOf(key) {
				t.Fatalf("the file opens as a share, or has the check value %v", file.WithheldKCV)
			}
			opened, err := file.OpenRemainder(box)
			check(t, err)
			return opened
		}

		opened := reopen()
		if _, err := opened.Complete(former); err == nil || opened.HasFallback() {
			t.Error("another DKEK completes the share, or there is a fallback")
		}
		share, err := opened.Complete(key)
		check(t, err)
		again, _, err := share.Split(s.Sharing)
		if check(t, err); !bytes.Equal(reveal(again), reveal(key)) {
			t.Error("the completed share has another DKEK")
		}

		remainder.SetFallback(key, former)
		opened = reopen()
		if _, err := opened.OpenFallback(secret.Random(dkek.Size)); err == nil || !opened.HasFallback() {
			t.Error("another DKEK opens the fallback, or there is none")
		}
		again, err = opened.OpenFallback(former)
		if check(t, err); !bytes.Equal(reveal(again), reveal(key)) {
			t.Error("the fallback has another DKEK")
		}
	}
}
