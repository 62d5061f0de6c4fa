package ceremonycmd

import (
	"crypto/sha1"
	"crypto/sha256"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestOnlyBytesWithTheDigestOfTheOpenAreShown(t *testing.T) {
	strong, weak := sha256.Sum256([]byte("good")), sha1.Sum([]byte("good"))
	for _, c := range []struct {
		message, hash string
		digest        []byte
		refused       bool
		lines         int
	}{
		{"good", "sha256", strong[:], false, 1}, {"good", "", strong[:], false, 1}, {"", "sha256", strong[:], false, 0},
		{"good", "sha1", weak[:], false, 2}, // with a warning
		{"evil", "sha256", strong[:], true, 0}, {"good", "sha512", strong[:], true, 0}, {"good", "other", strong[:], true, 0},
	} {
		var in Input
		err := in.take(&fsm.Open{Use: &fsm.KeyUse{Input: &fsm.UseInput{Digest: c.digest, Hash: c.hash}}}, []byte(c.message))
		if shown := c.lines > 0; (err != nil) != c.refused || len(in.Lines) != c.lines || (in.Message != nil) != shown || (in.Missing == "") != shown {
			t.Errorf("%q by %q: %v, %+v", c.message, c.hash, err, in)
		}
	}
}

func TestTheSummaryIsOneLine(t *testing.T) {
	o := &fsm.Open{Kind: fsm.CeremonyKeyUse, Reason: "version\n\u202e  2.0",
		Use: &fsm.KeyUse{Name: "release", N: 2, Action: fsm.ActionSign, Input: &fsm.UseInput{}}}
	if got := summaryOf(o, Caller{Name: "ci"}); got != "ci asks to sign with release@2: version 2.0" {
		t.Error(got)
	}
	if got := summaryOf(&fsm.Open{Kind: fsm.CeremonyKeyExport}, Caller{}); !strings.HasSuffix(got, "asked to hand out one wrapped key") {
		t.Error(got)
	}
}
