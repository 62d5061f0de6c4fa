package age

import (
	"encoding/base64"
	"strings"
	"testing"

	"filippo.io/age"
	"filippo.io/age/plugin"
	"pgregory.net/rapid"
)

// Data that ParseIdentity accepts gives the same identity again.
func FuzzParseIdentity(f *testing.F) {
	f.Add([]byte("\x01files/backup"))
	f.Add([]byte("\x02files/backup"))
	f.Add([]byte("\x01"))
	f.Add([]byte("\x01Files"))
	f.Add([]byte("\x01files\n"))
	f.Fuzz(func(t *testing.T, data []byte) {
		key, err := ParseIdentity(data)
		if err != nil {
			return
		}
		if name, again, err := plugin.ParseIdentity(FormatIdentity(key)); err != nil || name != PluginName || string(again) != string(data) {
			t.Errorf("%q is written as %q, %v", data, again, err)
		}
	})
}

func TestIdentityOfAnyKey(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		key := rapid.StringMatching(`[a-z0-9][A-Za-z0-9._/-]{0,127}`).Draw(t, "key")
		_, data, err := plugin.ParseIdentity(FormatIdentity(key))
		if err != nil {
			t.Fatal(err)
		}
		if got, err := ParseIdentity(data); err != nil || got != key {
			t.Fatalf("%q: %q, %v", key, got, err)
		}
	})
}

// People keep identities for years, so the format of an identity must not change.
func TestIdentityAsDocumented(t *testing.T) {
	const documented = "AGE-PLUGIN-KEYCUSTODIAN-1Q9NXJMR9WVHKYCTRDD6HQ4M9CJ7"
	if got := FormatIdentity("files/backup"); got != documented {
		t.Errorf("the identity is %s, but %s in docs/format.md", got, documented)
	}
}

func TestMalformedStanzas(t *testing.T) {
	mark, sender := base64.RawStdEncoding.EncodeToString(make([]byte, 4)), base64.RawStdEncoding.EncodeToString(make([]byte, 65))
	for name, s := range map[string]*age.Stanza{
		"arguments":     {Args: []string{mark}, Body: make([]byte, 32)},
		"a long body":   {Args: []string{mark, sender}, Body: make([]byte, 33)},
		"a short tag":   {Args: []string{mark[1:], sender}, Body: make([]byte, 32)},
		"no sender":     {Args: []string{mark, ""}, Body: make([]byte, 32)},
		"padded base64": {Args: []string{mark + "==", sender}, Body: make([]byte, 32)},
		"loose base64":  {Args: []string{strings.TrimSuffix(mark, "A") + "B", sender}, Body: make([]byte, 32)},
	} {
		s.Type = "p256tag"
		if tagged, err := parseStanzas([]*age.Stanza{s}); err == nil {
			t.Errorf("%s: %+v", name, tagged)
		}
	}
	good := &age.Stanza{Type: "p256tag", Args: []string{mark, sender}, Body: make([]byte, 32)}
	if tagged, err := parseStanzas([]*age.Stanza{{Type: "X25519"}, good}); err != nil || len(tagged) != 1 {
		t.Errorf("%+v, %v", tagged, err)
	}
}
