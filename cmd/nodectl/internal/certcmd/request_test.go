package certcmd

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// requestWith returns an unsigned request with the extensions of two sketches: under the standard attribute, and under
// Microsoft's.
func requestWith(subject []byte, standard, microsoft string) []byte {
	var attributes string
	for i, oid := range []asn1.ObjectIdentifier{{1, 2, 840, 113549, 1, 9, 14}, {1, 3, 6, 1, 4, 1, 311, 2, 1, 14}} {
		if list := sketch([]string{standard, microsoft}[i]).ExtraExtensions; list != nil {
			list = append(list, pkix.Extension{Id: []int{2, 5, 29, 19}, Value: []byte("\x30\x03\x01\x01\xff")}) // a CA
			values := element(0x31, string(orPanic(asn1.Marshal(list))))
			attributes += element(0x30, string(orPanic(asn1.Marshal(oid))), values)
		}
	}
	key := orPanic(x509.MarshalPKIXPublicKey(localSigner().public))
	info := element(0x30, element(2, "\x00"), string(subject), string(key), element(0xa0, attributes))
	return []byte(element(0x30, info, element(0x30, element(6, "\x2b\x65\x70")), element(3, "\x00")))
}

const (
	usualNames = "uri:URN:a:b ip:20010db8000000000000000000000001 mail:x@a dns:A "
	otherNames = "upn:x@a dir:/CN=d rid:*a "
)

func TestNamesOfARequestAreKeptOrNamed(t *testing.T) {
	ip := nameFlags{ips: []string{"10.0.0.1"}}
	for _, row := range []struct {
		flags                     issueFlags
		standard, microsoft, want string
		warnings                  []string
	}{
		{issueFlags{}, usualNames + "unknown", "", usualNames, nil},
		{issueFlags{}, "", usualNames, usualNames, nil},
		{issueFlags{}, "dns:a", "dns:a dns:b", "dns:a", []string{`"b" is omitted`}},
		{issueFlags{}, otherNames + usualNames, "", usualNames, []string{`UPN "x@a"`, `"CN=d"`, "ID 1.2.97"}},
		{issueFlags{allNames: true}, otherNames + usualNames, "", otherNames + usualNames, nil},
		{issueFlags{nameFlags: ip}, "dns:a ip:0a000001", "", "ip:0a000001", []string{`"a" is omitted`}},
		{issueFlags{nameFlags: ip, allNames: true}, otherNames, "", "ip:0a000001 " + otherNames, nil},
		{issueFlags{nameFlags: nameFlags{subject: "other"}}, "", "", "", []string{`replaces the request's subject "CN=r"`}},
		{issueFlags{purposes: []string{"server"}}, "", "", "dns:r", nil},
		{issueFlags{purposes: []string{"server"}}, "ip:0a000001", "", "ip:0a000001", nil},
		{issueFlags{nameFlags: nameFlags{subject: "a.test"}}, "", "", "dns:a.test", []string{"replaces"}},
		{issueFlags{nameFlags: nameFlags{subject: "a.test"}, purposes: []string{"client"}}, "", "", "", []string{"replaces"}},
		{issueFlags{nameFlags: nameFlags{subject: "emailAddress=x@a"}}, "", "", "mail:x@a", []string{"replaces"}},
	} {
		request := orPanic(x509.ParseCertificateRequest(requestWith(subjectDER("r"), row.standard, row.microsoft)))
		want := sketch(row.want).ExtraExtensions
		for i := range want {
			want[i].Critical = false
		}
		if c := orPanic(row.flags.template(request)); c.IsCA || !reflect.DeepEqual(c.ExtraExtensions, want) {
			t.Errorf("%+v: %v", row, c.ExtraExtensions)
		}
		got := orPanic(row.flags.chooseNames(request)).warnings
		if !slices.EqualFunc(got, row.warnings, strings.Contains) {
			t.Errorf("%+v: %q", row, got)
		}
	}
}

func TestMalformedNamesAreRefused(t *testing.T) {
	for _, name := range []string{"dns:ü", "ip:01", "rid:", "none:x"} {
		request := orPanic(x509.ParseCertificateRequest(requestWith(subjectDER("r"), "", name)))
		if _, err := (&issueFlags{allNames: true}).template(request); !strings.Contains(fmt.Sprint(err), "malformed") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A request gives no extension but its names, which are critical if there is no subject.
func FuzzRequestedNames(f *testing.F) {
	f.Add(requestWith(emptySubject, usualNames+otherNames, "dns:b"))
	f.Add(requestWith(subjectDER("r"), "", usualNames+otherNames))
	f.Fuzz(func(t *testing.T, der []byte) {
		request, err := x509.ParseCertificateRequest(der)
		if err != nil {
			return
		}
		c, err := (&issueFlags{allNames: true}).template(request)
		if err == nil && (c.IsCA || slices.ContainsFunc(c.ExtraExtensions, func(e pkix.Extension) bool {
			return e.Id.String() != "2.5.29.17" || e.Critical != slices.Equal(c.RawSubject, emptySubject)
		})) {
			t.Errorf("%+v", c)
		}
	})
}
