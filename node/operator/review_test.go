package operator

import (
	"crypto/sha1"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestEveryKindHasItsReview(t *testing.T) {
	for _, k := range fsm.CeremonyKinds() {
		if kinds[k].purpose == "" {
			t.Errorf("kinds has no row for %s", k)
		}
	}
}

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
		{"evil", "sha256", strong[:], true, 0}, {"good", "sha512", strong[:], true, 0},
		{"good", "other", strong[:], true, 0},
	} {
		in := Input{Digest: hex.EncodeToString(c.digest), Hash: c.hash}
		err := in.take([]byte(c.message))
		if shown := c.lines > 0; (err != nil) != c.refused || len(in.Lines) != c.lines ||
			(in.Message != nil) != shown || (in.Missing == "") != shown {
			t.Errorf("%q by %q: %v, %+v", c.message, c.hash, err, in)
		}
	}
}

func TestTheSummaryIsOneLine(t *testing.T) {
	o := &fsm.Open{Kind: fsm.CeremonyKeyUse, Reason: "version\n\u202e  2.0",
		Use: &fsm.KeyUse{Name: "release", N: 2, Action: fsm.ActionSign, Input: &fsm.UseInput{}}}
	if got := kinds[o.Kind].summaryOf(o, "ci"); got != "ci asks to sign with release@2: version 2.0" {
		t.Error(got)
	}
	got := kinds[fsm.CeremonyKeyExport].summaryOf(&fsm.Open{}, "")
	if !strings.HasSuffix(got, "asked to hand out one wrapped key") {
		t.Error(got)
	}
}

// A member that the operator has not accepted stays unknown, though the cluster file has it.
func TestNewMembersStayUnknown(t *testing.T) {
	file := &client.ClusterFile{}
	file.Cluster.Members = []api.Endpoint{{Fingerprint: "accepted"}, {Fingerprint: "new"}}
	keys := []string{"accepted", "new", "stranger"}
	if got := unknownOf(keys, file, file.Cluster.Members[1:]); !slices.Equal(got, keys[1:]) {
		t.Error(got)
	}
	if got := unknownOf(keys, file, nil); !slices.Equal(got, keys[2:]) {
		t.Errorf("when all members are accepted, %q are unknown", got)
	}
}
