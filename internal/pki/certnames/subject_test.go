package certnames

import (
	"crypto/x509/pkix"
	"encoding/asn1"
	"math/rand/v2"
	"strings"
	"testing"
)

func subjectText(der []byte) string {
	var name pkix.RDNSequence
	if _, err := asn1.Unmarshal(der, &name); err != nil {
		return err.Error()
	}
	return name.String()
}

var subjects = map[string]string{
	"CN=Root CA, O=Example,C=DE":  "CN=Root CA,O=Example,C=DE",
	"/C=DE/o=Example/CN=a\\/b":    "CN=a/b,O=Example,C=DE",
	"CN=x,O=Müller\\, Söhne & Co": "CN=x,O=Müller\\, Söhne & Co",
	"Example, Inc.":               "CN=Example\\, Inc.",
	"CN=x,O=Example, Inc.":        `write \, for a comma`,
	"CN=x,C=Germany":              "two capital letters",
	"CN=":                         "expected TYPE=value",
	"CN=a\nb":                     "control characters",
	`L=Z\C3\BCrich`:               "L=Zürich",
	`L=Z\FCrich`:                  "must be UTF-8",
	`/L=Z\xC3\xBCrich`:            "the character itself",
	`/CN=a\41`:                    "CN=a41",
	`CN=a\00`:                     "control characters",
	`CN=a\`:                       "for a backslash",
	`CN= \ a\  `:                  `CN=\ a\ `,
	`a\41/b`:                      `CN=a\\41/b`,
	"CN=Root+OU=A":                "OU=A+CN=Root",
	"/CN=Root+OU=A":               "OU=A+CN=Root",
	"CN=C++ CA,OU=#1":             `CN=C\+\+ CA,OU=\#1`,
	"2.5.4.3=#0c0161":             "CN=a",
	"CN=#020161":                  "DER-encoded string",
	"CN=a;O=b":                    "; as a separator",
	`CN="a"`:                      "not allow quoted values",
	"C = DE, CN = a":              "C=DE,CN=a",
	"OU=#123456":                  `OU=\#123456`,
}

func TestSubjects(t *testing.T) {
	for text, want := range subjects {
		der, _, err := ParseSubject(text)
		if err == nil && subjectText(der) != want || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %s, %v", text, subjectText(der), err)
		}
	}
}

func TestDoubtfulOrderGetsAWarning(t *testing.T) {
	for text, want := range map[string]bool{
		"CN = a, O = b": true, "C = DE, CN = a": true, "O=b, CN=a": true, "CN=a, O=b": false, "O=b,CN=a": false,
	} {
		if _, warning, err := ParseSubject(text); err != nil || (warning != "") != want {
			t.Errorf("%q: %q, %v", text, warning, err)
		}
	}
}

// crypto/x509/pkix prints RFC 4514, and encodes strings as --subject must.
func TestPrintedSubjectsAreReadBack(t *testing.T) {
	r, letters := rand.New(rand.NewPCG(1, 0)), []rune(`aC3x ,+;="#\/<*&ü`)
	for range 1000 {
		name := make(pkix.RDNSequence, 1+r.IntN(3))
		for i := range name {
			for range 1 + r.IntN(2) {
				var text string
				for range 1 + r.IntN(6) {
					text += string(letters[r.IntN(len(letters))])
				}
				oid := []int{2, 5, 4, []int{3, 10, 11, 97}[r.IntN(4)]}
				name[i] = append(name[i], pkix.AttributeTypeAndValue{Type: oid, Value: text})
			}
		}
		want, _ := asn1.Marshal(name)
		if got, _, err := ParseSubject(name.String()); string(got) != string(want) {
			t.Fatalf("%s: %s, %v", name, subjectText(got), err)
		}
	}
}

func FuzzSubject(f *testing.F) {
	for text := range subjects {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if der, _, err := ParseSubject(text); err == nil {
			if _, err := asn1.Unmarshal(der, new(pkix.RDNSequence)); err != nil {
				t.Error(err)
			}
		}
	})
}
