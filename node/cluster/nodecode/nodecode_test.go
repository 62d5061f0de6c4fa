package nodecode

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

var example = Code{Name: "a", Address: "[::1]:7400", DeviceKind: "soft", DeviceSerial: "S 1"}

func TestCodesSurviveMailButNoMistake(t *testing.T) {
	source := rand.NewChaCha8([32]byte{1})
	random := rand.New(source)
	for range 500 {
		c := example
		source.Read(c.ID[:])
		source.Read(c.Fingerprint[:])
		c.APIAddress = fmt.Sprint("Host:", 1+random.IntN(2000))
		text := c.String()
		i := random.IntN(len(text))
		if got, err := Parse(text[:i] + "\r\n " + strings.ToUpper(text[i:])); got != c {
			t.Fatalf("%s is read as %+v, %v", text, got, err)
		}
		quoted := "> `" + text[:i] + "\n> " + text[i:] + "`"
		if got, err := Parse(quoted); got != c || !HasPrefix(quoted) {
			t.Fatalf("%s is read as %+v, %v", quoted, got, err)
		}
		for _, wrong := range []string{text[:i], text[:i] + text[i+1:], text[:i] + string(text[i]^1) + text[i+1:]} {
			if _, err := Parse(wrong); err == nil {
				t.Fatalf("%s is accepted for %s", wrong, text)
			}
		}
	}
}

func TestInvalidFieldsAreRefused(t *testing.T) {
	var c Code
	for _, field := range []*string{&c.Name, &c.Address, &c.APIAddress, &c.DeviceKind, &c.DeviceSerial} {
		for _, added := range []string{"\x1b", "\n", "\xff", strings.Repeat("a", maxLength)} {
			c = example
			*field += added
			if _, err := Parse(c.String()); err == nil {
				t.Errorf("%.40q is accepted", *field)
			}
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(example.String())
	f.Fuzz(func(t *testing.T, text string) {
		if c, err := Parse(text); err == nil {
			if again, err := Parse(c.String()); again != c {
				t.Fatalf("%+v becomes %+v, %v", c, again, err)
			}
		}
	})
}
