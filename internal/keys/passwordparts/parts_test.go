package passwordparts_test

import (
	"encoding/hex"
	"fmt"
	"math/big"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/keys/passwordparts"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// The prime and three parts that sc-hsm-tool showed for a password that begins with a zero byte.
const (
	prime  = "d6:49:47:18:b6:ac:da:77"
	third  = "Prime       : " + prime + "\nShare ID    : 3\nShare value : b7:17:fe:0d:55:e2:a7:cf\n"
	fourth = "Prime       : " + prime + "\nShare ID    : 4\nShare value : 1d:81:8a:2f:76:1f:cb:ff\n"
	tenth  = "Prime       : " + prime + "\nShare ID    : 10\nShare value : b3:69:36:77:c8:ee:e9:72\n"

	password = "00ff845cd124abda"
)

func add(p *passwordparts.Parts, text string) error { return p.Add(secret.Take([]byte(text))) }

func passwords(p *passwordparts.Parts) (all []string) {
	for _, s := range p.Passwords() {
		s.With(func(b []byte) { all = append(all, hex.EncodeToString(b)) })
	}
	return all
}

// Two parts are enough, and more do no harm.
func TestPartsOfSCHSMTool(t *testing.T) {
	for _, texts := range [][]string{{third, tenth}, {tenth, fourth}, {fourth, tenth, third}} {
		var p passwordparts.Parts
		for _, text := range texts {
			if err := add(&p, text); err != nil {
				t.Fatal(err)
			}
		}
		if got := passwords(&p); got[0] != password {
			t.Errorf("%d parts give %v", len(texts), got)
		}
		p.Wipe()
	}
}

// Parts are dealt here with math/big, of every kind of password: also those that begin with zero
// bytes, and those of old versions that are larger than the prime.
func TestAnyPartsGiveThePassword(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	larger := 0
	for round := range 300 {
		modulus := randomPrime(random)
		want := random.Uint64() >> (random.UintN(3) * 9)
		if want >= modulus.Uint64() {
			larger++
		}
		coefficients := []*big.Int{new(big.Int).SetUint64(want)}
		for range 1 + random.IntN(5) {
			coefficients = append(coefficients, new(big.Int).SetUint64(random.Uint64()))
		}
		var p passwordparts.Parts
		for _, id := range random.Perm(passwordparts.Max)[:len(coefficients)] {
			x, y := big.NewInt(int64(id+1)), new(big.Int)
			for _, c := range slices.Backward(coefficients) {
				y.Mod(y.Add(y.Mul(y, x), c), modulus)
			}
			if err := add(&p, fmt.Sprintf("%x\n%d\n%x", modulus.Bytes(), x, y.Bytes())); err != nil {
				t.Fatalf("round %d: %v", round, err)
			}
		}
		if got := passwords(&p); !slices.Contains(got, fmt.Sprintf("%016x", want)) {
			t.Fatalf("round %d: %d parts of %016x give %v", round, len(coefficients), want, got)
		}
		p.Wipe()
	}
	if larger == 0 {
		t.Error("no password was larger than its prime")
	}
}

// randomPrime returns a prime whose first two bits are set, as those of OpenSSL.
func randomPrime(random *rand.Rand) *big.Int {
	for p := new(big.Int); ; {
		if p.SetUint64(random.Uint64() | 3<<62); p.ProbablyPrime(0) {
			return p
		}
	}
}

func TestTextAsPeopleTypeIt(t *testing.T) {
	for name, text := range map[string]string{
		"as shown":              tenth,
		"upper case":            strings.ToUpper(tenth),
		"without labels":        "d6494718b6acda77\n10\nb3693677c8eee972",
		"with 0x":               "0xD6494718B6ACDA77\n0x0a\n0Xb3693677c8eee972",
		"ID as the tool reads":  "d6494718b6acda77\nA\nb3693677c8eee972",
		"blanks and hyphens":    "  d649 4718 b6ac da77\t\n 10 \nb369-3677-c8ee-e972 ",
		"no-break space":        strings.ReplaceAll(tenth, " ", "\u00A0"),
		"line ends of Windows":  strings.ReplaceAll(tenth, "\n", "\r\n"),
		"line ends of old Macs": strings.ReplaceAll(tenth, "\n", "\r"),
		"empty lines":           "\n\n" + strings.ReplaceAll(tenth, "\n", "\n\n"),
	} {
		var p passwordparts.Parts
		if err := add(&p, text); err != nil {
			t.Errorf("%s: %v", name, err)
		} else if err := add(&p, third); err != nil || passwords(&p)[0] != password {
			t.Errorf("%s: another password, or %v", name, err)
		}
	}
}

func TestErrorsNameTheWrongLine(t *testing.T) {
	for text, want := range map[string]string{
		"":                          "the prime is missing",
		prime + "\n":                "the share ID is missing",
		prime + "\n4":               "the share value is missing",
		prime + "\n4\n12\n5":        "more than three lines",
		"3\n12":                     "the prime should have 16 digits, but has 1",
		prime + "0":                 "the prime should have 16 digits, but has 17",
		"d6494718b6acda7g":          "the prime must contain only",
		"d6494718b6acda7é":          "the prime must contain only",
		"d6:49:47:18:b6:ac:da:79":   "a digit of the prime is wrong",
		"7f:ff:ff:ff:ff:ff:ff:e7":   "a digit of the prime is wrong",
		"ff:ff:ff:ff:ff:ff:ff:c5":   "the prime differs from the first custodian's",
		prime + "\n0":               "a number from 1 to 255",
		prime + "\n256":             "a number from 1 to 255",
		prime + "\n1000":            "a number from 1 to 255",
		prime + "\nb3:69:36:77":     "a number from 1 to 255",
		prime + "\n3":               "was given before",
		prime + "\n4\nb36":          "the share value should have 16 digits, but has 3",
		prime + "\n4\n" + prime:     "larger than the prime",
		prime + "\n4\nb3:69:36:7x!": "the share value should have ",
	} {
		var p passwordparts.Parts
		if err := add(&p, third); err != nil {
			t.Fatal(err)
		}
		if err := add(&p, text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %q", text, err, want)
		}
		if err := p.Check([]byte(text)); (err == nil) != strings.Contains(want, "missing") {
			t.Errorf("%q as the first lines: %v", text, err)
		}
		if err := add(&p, tenth); err != nil || passwords(&p)[0] != password {
			t.Errorf("%q has changed the parts: %v", text, err)
		}
	}
}

func TestSamePassword(t *testing.T) {
	var a, b, c passwordparts.Parts
	for p, text := range map[*passwordparts.Parts]string{&a: third, &b: tenth, &c: "ff:ff:ff:ff:ff:ff:ff:c5\n1\n12"} {
		if err := add(p, text); err != nil {
			t.Fatal(err)
		}
	}
	if !a.SamePassword(&b) || a.SamePassword(&c) {
		t.Error("the primes do not count")
	}
}

// FuzzPart checks that a text is read in one way only: what surrounds the digits changes nothing.
func FuzzPart(f *testing.F) {
	for _, text := range []string{
		tenth, strings.ToUpper(third), "\uFEFF" + fourth, "0xD6494718B6ACDA77\r\n0x0a\r\n00", "d6494718b6acda77\r1\rff", "\xFF\xFEd\x006\x00", prime,
	} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var p, same passwordparts.Parts
		err := add(&p, text)
		if err == nil && p.Check([]byte(text)) == nil {
			t.Fatalf("%q is accepted twice", text)
		}
		again := add(&same, " \r\n"+strings.ReplaceAll(strings.ReplaceAll(text, "\n", " \r\n\r\n\t"), ":", " : "))
		if (err == nil) != (again == nil) {
			t.Fatalf("%q: %v, with blanks: %v", text, err, again)
		}
		if err == nil && !slices.Equal(passwords(&p), passwords(&same)) {
			t.Fatalf("%q is another part with blanks", text)
		}
	})
}
