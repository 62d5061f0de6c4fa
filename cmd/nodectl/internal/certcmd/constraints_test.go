package certcmd

import (
	"cmp"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/hex"
	"fmt"
	"math/big"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
)

func orPanic[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func subjectDER(text string) []byte {
	der, _, err := certnames.ParseSubject(text)
	return orPanic(der, err)
}

// element encodes a value with a tag of one byte.
func element(tag byte, content ...string) string {
	der := orPanic(asn1.Marshal([]byte(strings.Join(content, ""))))
	der[0] = tag
	return string(der)
}

// generalName encodes a name such as dns:a.test. An IP address or a network is in hexadecimal.
func generalName(text string) string {
	switch kind, value, _ := strings.Cut(text, ":"); kind {
	case "dir":
		return element(0xa4, string(subjectDER(value)))
	case "ip":
		return element(0x87, string(orPanic(hex.DecodeString(value))))
	case "upn":
		return element(0xa0, element(6, "\x2b\x06\x01\x04\x01\x82\x37\x14\x02\x03"), element(0xa0, element(12, value)))
	default:
		return element(map[string]byte{"mail": 0x81, "dns": 0x82, "uri": 0x86, "rid": 0x88}[kind], value)
	}
}

// sketch returns the template that some words describe: a subject with slashes, alternative names, permitted (+) and
// excluded (-) names, purposes, and the words of the switch.
func sketch(text string) *x509.Certificate {
	now := time.Now().Truncate(time.Hour)
	c := &x509.Certificate{
		BasicConstraintsValid: true, MaxPathLen: -1, NotBefore: now, NotAfter: now.Add(48 * time.Hour),
	}
	var alternatives, constraints string
	var subtrees [2]string
	extend := func(oid asn1.ObjectIdentifier, content string) {
		if content != "" {
			e := pkix.Extension{Id: oid, Critical: true, Value: []byte(element(0x30, content))}
			c.ExtraExtensions = append(c.ExtraExtensions, e)
		}
	}
	for _, word := range strings.Fields(text) {
		switch list := strings.IndexByte("+-", word[0]); {
		case word == "ca":
			c.IsCA = true
		case len(word) == 1:
			c.MaxPathLen, c.MaxPathLenZero = int(word[0]-'0'), word == "0"
		case word == "no-ca":
			c.IsCA, c.MaxPathLen, c.MaxPathLenZero = false, -1, false
		case word == "usage-only":
			c.BasicConstraintsValid, c.KeyUsage = false, x509.KeyUsageCertSign
		case word == "crls-only":
			c.KeyUsage = x509.KeyUsageCRLSign
		case word == "expired":
			c.NotBefore, c.NotAfter = now.Add(-9*time.Hour), now.Add(-8*time.Hour)
		case word == "nameless":
			c.RawSubject = emptySubject
		case word == "short":
			c.NotAfter = now.Add(9 * time.Hour)
		case word == "long":
			c.NotAfter = time.Date(now.Year()+2, 1, 1, 0, 0, 0, 0, time.UTC)
		case word == "future":
			c.NotBefore = now.Add(9 * time.Hour)
		case word == "unknown":
			extend([]int{1, 2, 3}, "\x05\x00")
		case word == "policy":
			extend([]int{2, 5, 29, 36}, "\x80\x01\x00")
		case word == "any" || purposes[word] != 0:
			c.ExtKeyUsage = append(c.ExtKeyUsage, purposes[word])
		case word[0] == '/' || strings.HasPrefix(word, "emailAddress="):
			c.RawSubject = subjectDER(word)
		case list >= 0:
			subtrees[list] += element(0x30, generalName(word[1:]))
		default:
			alternatives += generalName(word)
		}
	}
	for i, list := range subtrees {
		if list != "" {
			constraints += element(0xa0+byte(i), list)
		}
	}
	extend(certnames.OIDSubjectAltName, alternatives)
	extend(certnames.OIDNameConstraints, constraints)
	return c
}

// sketchChain signs sketches, of which the first is the root's. In a subject, @ stands for the chain's number.
func sketchChain(number int, sketches []string) (chain certs.Chain) {
	var issuerKey ed25519.PrivateKey
	for i, text := range sketches {
		if text = fmt.Sprintf("/O=A/CN=%d-@ %s", i, text); i < len(sketches)-1 {
			text = "ca long " + text
		}
		c := sketch(strings.ReplaceAll(text, "-@", fmt.Sprint("-", number)))
		c.SerialNumber, c.SubjectKeyId = big.NewInt(int64(i+1)), fmt.Appendf(nil, "%16d%16d", number, i)
		issuer, key := c, ed25519.NewKeyFromSeed(c.SubjectKeyId)
		if i == 0 {
			issuerKey = key
		} else {
			issuer, c.AuthorityKeyId = chain[0], chain[0].SubjectKeyId
		}
		der := orPanic(x509.CreateCertificate(nil, c, issuer, key.Public(), issuerKey))
		chain, issuerKey = slices.Insert(chain, 0, orPanic(certs.ParseCertificate(der))), key
	}
	return chain
}

// limitCases has chains from the root to the new certificate. ! begins a refusal, and other text is a warning.
var limitCases = map[string]string{
	"+dns:a.test | | dns:*.B.A.test":         "",
	"+dns:a.test | | dns:ba.test":            `!"CN=0-0,O=A" does not permit the name "ba.test"`,
	"+dns:.a.test | dns:a.test":              `!the issuer's certificate does not permit the name "a.test"`,
	"+dns:a.test | dns:b.test | dns:a.test":  `!"b.test"`,
	"+dns:a.test | /CN=b.test":               `!"b.test"`,
	"+dns:a.test | /CN=b.test dns:a.test":    "",
	"+dns:a.test | /CN=b.test ca":            "",
	"-dns:b.a.test | dns:*.a.test":           "interpret differently",
	"+mail:a.test | /emailAddress=x@b.test":  `!"x@b.test"`,
	"-ip:0a000000ff000000 | ip:0a010101":     "!IP address 10.1.1.1",
	"+uri:a.test | uri:urn:a.test":           `!"urn:a.test"`,
	"+dir:/O=a | /O=A/CN=x":                  "",
	"+dir:/O=B | /O=A/CN=x":                  `!directory name "CN=x,O=A"`,
	"+upn:@a.test | upn:x@a.test":            "cannot be checked",
	"1 | | ca 0":                             "!allows only 1 CA below",
	"0 +dir:/O=B | ca 0 /O=A/CN=0-@":         "",
	"2 | | ca":                               "path length to 0",
	"-uri:a.test | uri:s://u@a.test":         "!does not permit",
	"+dns:a.test | emailAddress=#0c03784061": "!IA5String",
	"no-ca | |":                              "!sign certificates",
	"crls-only | |":                          "!sign certificates",
	"usage-only | |":                         "no basic constraints",
	"server | client | server client":        "!excludes all purposes",
	"server | | server client":               "every purpose",
	"expired | |":                            "is valid only",
	"| expired | |":                          "is valid only",
	"| expired |":                            "!is valid only",
	"future | |":                             "not valid yet",
	"short | |":                              "expires at",
	"unknown policy | |":                     "1.2.3, policy constraints",
}

func TestLimitsOfTheWholeChain(t *testing.T) {
	for text, want := range limitCases {
		chain := sketchChain(0, strings.Split(text, "|"))
		warnings, err := checkConstraints(chain[0], chain[1:])
		want, refused := strings.CutPrefix(want, "!")
		if got := fmt.Sprint(warnings, err); refused != (err != nil) || !strings.Contains(got, want) ||
			want == "" && warnings != nil {
			t.Errorf("%s: %s, want %q", text, got, want)
		}
	}
}

func FuzzLimits(f *testing.F) {
	for text := range limitCases {
		chain := sketchChain(0, strings.Split(text, "|"))
		f.Add(chain[0].RawTBSCertificate, chain[len(chain)-1].Raw)
	}
	f.Fuzz(func(t *testing.T, tbs, issuer []byte) {
		c, tbsErr := parseUnsigned(tbs)
		if ca, err := certs.ParseCertificate(issuer); err == nil && tbsErr == nil {
			if warnings, _ := checkConstraints(c, certs.Chain{ca}); strings.ContainsAny(fmt.Sprint(warnings), "\n\x1b") {
				t.Errorf("%q", warnings)
			}
		}
	})
}

// drawSketches draws a chain whose names and constraints are mostly of one kind, so that they meet.
func drawSketches(r *rand.Rand) (sketches []string) {
	pick := func(choices string) string {
		all := strings.Split(choices, ",")
		return all[r.IntN(len(all))]
	}
	oneIn := func(n int, word string) string { return map[bool]string{true: " " + word}[r.IntN(n) == 0] }
	host := func() string { return pick(",,,b.,B.,b,c.b.") + pick("a.test,a.test,A.Test,z.test") }
	directory := func() string { return pick("/O=A,/O=A,/O=a,/O=#,/O=A+OU=B,/O=Ä,/O=ä") + pick(",,/OU=B") }
	const kinds, zeros = "dns,dns,mail,mail,uri,uri,ip,dir,dir,upn,rid", "000000000000000000000000"
	usual := pick(kinds)
	name := func(constraint int) string {
		kind := pick(strings.Repeat(usual+",", 4) + pick(kinds))
		return kind + ":" + map[string][2]string{
			"dns":  {pick(",,,*.") + host(), pick(host() + ",a.test,.a.test,")},
			"mail": {pick("x@,x@,X@,y@,") + host(), pick(pick(",x@,.") + host() + ",a.test,.a.test,x@a.test,")},
			"uri":  {pick("s://,s://,S://,s://u@,urn:") + host() + pick(",,/p,:1/p,/p:q,?q"), pick(",.") + host()},
			"ip": {
				pick("0a000001,0a800001,0b000001") + pick(",,"+zeros),
				pick("0a000000ff000000,0a000001ff800000,0000000000000000,0a000000" + zeros + "ff000000" + zeros),
			},
			"dir": {directory(), directory()}, "upn": {"x@a.test", "@a.test"}, "rid": {"*a", "*a"},
		}[kind][constraint]
	}
	for i := range 1 + r.IntN(3) {
		sketches = append(sketches, oneIn(3, "+"+name(1))+oneIn(4, "+"+name(1))+oneIn(4, "-"+name(1))+
			oneIn(12, name(0))+oneIn(4, pick("0,1,2"))+oneIn(6, pick("server,client,server client,code,any"))+
			oneIn(5, fmt.Sprintf("/O=A/CN=%d-@", max(i-1, 0)))+
			oneIn(12, pick("no-ca,usage-only,crls-only,expired,future,unknown")))
	}
	subject := directory() + "/CN=" + pick(",,,*.,_,-,x-.") + host() + pick(",,,/emailAddress=x@"+host())
	return append(sketches, subject+oneIn(2, name(0))+oneIn(2, name(0))+oneIn(5, "ca 0")+
		oneIn(30, "emailAddress=#0c03784061")+ // a UTF8String
		oneIn(8, fmt.Sprintf("/O=A/CN=%d-@", len(sketches)-1))+oneIn(1, pick("server,client,server client")))
}

// misreadURI matches the refusal of an excluded URI that OpenSSL 3.0 accepts, because it does not find the host.
var misreadURI = regexp.MustCompile(`-uri:.*permit the name ".://(u@|.*q")`)

// What is refused must not verify, and what passes without a warning must. KEYCUSTODIAN_SEED draws other chains.
func TestLimitsAgreeWithOpenSSL(t *testing.T) {
	testtier.Programs(t, "openssl")
	seed := orPanic(strconv.ParseUint(cmp.Or(os.Getenv("KEYCUSTODIAN_SEED"), "1"), 10, 64))
	r, dir := rand.New(rand.NewPCG(seed, 0)), t.TempDir()
	const count = 400
	files, arguments := map[string][][]byte{}, []string{"-trusted", "roots", "-untrusted", "between"}
	var drawn [count][]string
	var chains [count]certs.Chain
	for i := range count {
		drawn[i] = drawSketches(r)
		all := drawn[i]
		if strings.Contains(all[len(all)-1], " ca ") { // a CA is judged by a certificate below it that has no names
			all = append(all, "nameless")
		}
		chain := sketchChain(i, all)
		der, root := chain.DER(), len(chain)-1
		chains[i], arguments = chain[len(all)-len(drawn[i]):], append(arguments, fmt.Sprint("c", i))
		files[fmt.Sprint("c", i)], files["roots"] = der[:1], append(files["roots"], der[root])
		files["between"] = append(files["between"], der[1:root]...)
	}
	for name, der := range files {
		orPanic(0, os.WriteFile(filepath.Join(dir, name), certs.EncodePEM(der), 0o600))
	}
	said := map[x509.ExtKeyUsage]string{}
	for _, name := range []string{"server", "client"} {
		verify := exec.Command("openssl", append([]string{"verify", "-purpose", "ssl" + name}, arguments...)...)
		verify.Dir = dir
		out, _ := verify.Output() // it fails if any certificate does
		said[purposes[name]] = string(out)
	}
	var refused, passed int
	for i, chain := range chains {
		warnings, err := checkConstraints(chain[0], chain[1:])
		if misreadURI.MatchString(fmt.Sprint(drawn[i], err)) {
			continue
		} else if err != nil {
			refused++
		} else if len(warnings) > 0 {
			continue
		} else {
			passed++
		}
		for _, purpose := range chain[0].ExtKeyUsage {
			if verifies := strings.Contains(said[purpose], fmt.Sprintf("c%d: OK", i)); verifies != (err == nil) {
				t.Errorf("%q: openssl accepts it for %v: %v; our refusal: %v", drawn[i], purpose, verifies, err)
			}
		}
	}
	t.Logf("seed %d: %d refused, %d passed, %d not compared", seed, refused, passed, count-refused-passed)
	if refused < count/4 || passed < count/5 || refused+passed < count*3/4 {
		t.Error("too few chains were compared")
	}
}
