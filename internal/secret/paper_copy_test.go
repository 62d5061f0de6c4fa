package secret_test

import (
	"bytes"
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// copyOf returns the text of a copy, and the secret in it.
func copyOf(t *testing.T) (string, *secret.Bytes) {
	t.Helper()
	key := secret.Take([]byte("0123456789abcdefghijklmnopqrstuv"))
	text, err := secret.FormatPaperCopy(key, "seal secret of a")
	if err != nil {
		t.Fatal(err)
	}
	defer text.Wipe()
	var s string
	text.With(func(p []byte) { s = string(p) })
	return s, key
}

func readKey(t *testing.T, text string) (*secret.Bytes, error) {
	t.Helper()
	return secret.ReadKey(t.Context(), func(context.Context) (*secret.Bytes, error) { return secret.Take([]byte(text)), nil }, "seal secret")
}

// A copy is read as it was written, and as a person may type it from paper.
func TestACopyIsRead(t *testing.T) {
	text, key := copyOf(t)
	const want = "# seal secret of a\n" +
		"3031 3233 3435 3637 e571\n3839 6162 6364 6566 0c2d\n6768 696a 6b6c 6d6e a9c6\n6f70 7172 7374 7576 dc11\n"
	if text != want {
		t.Errorf("the text of a copy is %q", text)
	}
	_, lines, _ := strings.Cut(text, "\n")
	for name, typed := range map[string]string{
		"as written": text, "without the comment": lines, "in capitals": strings.ToUpper(lines), "in one line": strings.ReplaceAll(lines, "\n", " "),
		"digits alone": strings.NewReplacer(" ", "", "\n", "").Replace(lines), "of another system": strings.ReplaceAll(text, "\n", "\r\n"),
		"with hyphens": strings.ReplaceAll(lines, " ", "-"), "with notes": text + "# kept in the safe, 2 of 3\n",
	} {
		if got, err := readKey(t, typed); err != nil || !got.Equal(key) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A copy with one wrong digit, or with two exchanged neighbours, is never accepted.
// The check is linear: if this holds for one secret, it holds for every secret.
func TestAMistypedCopyIsRefused(t *testing.T) {
	text, _ := copyOf(t)
	_, lines, _ := strings.Cut(text, "\n")
	digits := []byte(strings.NewReplacer(" ", "", "\n", "").Replace(lines))
	const hexDigits = "0123456789abcdef"
	refused := func(typed []byte, line string) {
		t.Helper()
		_, err := readKey(t, string(typed))
		if err == nil {
			t.Fatalf("%s passes for %s", typed, digits)
		}
		if !strings.Contains(err.Error(), "in line "+line+" ") || strings.Contains(err.Error(), string(typed[:20])) {
			t.Fatalf("%s: %v", typed, err)
		}
	}
	for at := range digits {
		line := string(rune('1' + at/20))
		for _, c := range []byte(hexDigits + "gO") {
			if c != digits[at] {
				typed := bytes.Clone(digits)
				typed[at] = c
				refused(typed, line)
			}
		}
		if at%20 == 19 {
			continue
		}
		for differ := 1; differ < 16; differ++ { // two neighbours that differ by this, exchanged
			typed := bytes.Clone(digits)
			for _, i := range []int{at, at + 1} {
				typed[i] = hexDigits[strings.IndexByte(hexDigits, typed[i])^differ]
			}
			refused(typed, line)
		}
	}
	for name, typed := range map[string]string{
		"a digit too few": string(digits[1:]), "a digit too many": string(digits) + "0", "a line too few": string(digits[20:]),
		"no copy": strings.Repeat("the quick brown fox ", 5), "the comment alone": "# " + string(digits),
	} {
		if _, err := readKey(t, typed); err == nil || strings.Contains(err.Error(), typed) {
			t.Errorf("%s: %v", name, err)
		}
	}
	exchanged := string(digits[20:40]) + string(digits[:20]) + string(digits[40:])
	if _, err := readKey(t, exchanged); err == nil || !strings.Contains(err.Error(), "line 1 and 2") {
		t.Errorf("two lines exchanged: %v", err)
	}
}

func TestCopyTextRefuses(t *testing.T) {
	if _, err := secret.FormatPaperCopy(secret.New(31), "short"); err == nil {
		t.Error("31 bytes are no seal secret")
	}
	if _, err := secret.FormatPaperCopy(secret.New(32), "a\n3031"); err == nil {
		t.Error("the comment went on in the secret's own lines")
	}
}
