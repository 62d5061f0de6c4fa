package operator

import (
	"crypto/sha1"
	"crypto/sha256"
	"encoding/hex"
	"testing"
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
		{"evil", "sha256", strong[:], true, 0}, {"good", "sha512", strong[:], true, 0},
		{"good", "other", strong[:], true, 0},
	} {
		in := Input{Digest: hex.EncodeToString(c.digest), Hash: c.hash}
		err := in.verifyAndSetMessage([]byte(c.message))
		if shown := c.lines > 0; (err != nil) != c.refused || len(in.Lines) != c.lines ||
			(in.Message != nil) != shown || (in.Missing == "") != shown {
			t.Errorf("%q by %q: %v, %+v", c.message, c.hash, err, in)
		}
	}
}
