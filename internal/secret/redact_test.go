package secret

import (
	"errors"
	"io/fs"
	"strings"
	"testing"
)

func TestASourceIsShownOnlyIfItIsNoSecret(t *testing.T) {
	folder := t.TempDir()
	t.Setenv("CREDENTIALS_DIRECTORY", folder)
	for source, want := range map[string]string{
		"file:648219":                 "file:[redacted]",
		"file:correct horse.key":      "file:[redacted]",
		"file:/4kQ+x/Zw==":            "file:[redacted]",
		"file://4kQ+x":                "file:[redacted]",
		"file:" + folder + "/none":    "file:" + folder + "/none",
		"file:usb/seal":               "file:usb/seal",
		"credential:648219":           "credential:[redacted]",
		"credential:a537363231383830": "credential:[redacted]",
		"credential:node-1.seal":      "credential:node-1.seal",
	} {
		if got := RedactSource(source); got != want {
			t.Errorf("%s is shown as %s", source, got)
		}
		fetch, err := ParseSource(source, "PIN")
		if err == nil {
			_, err = fetch(t.Context())
		}
		if _, name, _ := strings.Cut(want, ":"); !errors.Is(err, fs.ErrNotExist) || !strings.Contains(err.Error(), name+": no such file") {
			t.Errorf("%s: %v", source, err)
		}
	}
	if got := RedactPath(folder); got != folder {
		t.Errorf("a path that exists is shown as %s", got)
	}
}

func TestScrub(t *testing.T) {
	for message, want := range map[string]string{
		"open -----BEGIN EC PRIVATE KEY-----; AAAA; -----END EC PRIVATE KEY-----: gone": "open [redacted]: gone",
		`name "-----BEGIN PRIVATE KEY-----\nAAAA`:                                       `name "[redacted]`,
		"a=AGE-SECRET-KEY-1QQQQQQQQQQ is no recipient":                                  "a=[redacted] is no recipient",
		"no client kct1.0123456789abcdef01":                                             "no client [redacted]",
		"open kcs1.AAAA-BBBB_CCCC.DDDD: gone":                                           "open [redacted]: gone",
		"no token kcjoin1.AAAA-BBBB_CCCC":                                               "no token [redacted]",
		"it has no age key (AGE-SECRET-KEY-1...) and no PRIVATE KEY":                    "it has no age key (AGE-SECRET-KEY-1...) and no PRIVATE KEY",
	} {
		if got := Scrub(message); got != want {
			t.Errorf("%q becomes %q", message, got)
		}
	}
}
