package crl

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
)

var (
	key       = ed25519.NewKeyFromSeed(make([]byte, 32))
	algorithm = []byte("\x30\x05\x06\x03\x2b\x65\x70")
	now       = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	ca        = &x509.Certificate{
		RawSubject:   must(asn1.Marshal(pkix.Name{CommonName: "CA"}.ToRDNSequence())),
		SubjectKeyId: []byte{1}, KeyUsage: x509.KeyUsageCRLSign,
	}
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func ext(value string, id ...int) pkix.Extension { return pkix.Extension{Id: id, Value: []byte(value)} }

type entries = []x509.RevocationListEntry

func entry(serial int64, reason int, more ...pkix.Extension) x509.RevocationListEntry {
	return x509.RevocationListEntry{
		SerialNumber: big.NewInt(serial), RevocationTime: now, ReasonCode: reason, ExtraExtensions: more,
	}
}

// former reads a CRL that package x509 has made.
func former(number int64, all entries, more ...pkix.Extension) *List {
	return must(Read(must(x509.CreateRevocationList(nil, &x509.RevocationList{
		Number: big.NewInt(number), ThisUpdate: now, NextUpdate: now,
		RevokedCertificateEntries: all, ExtraExtensions: more,
	}, ca, key))))[0]
}

// written returns the next CRL as package x509 reads it.
func written(n *Builder) *x509.RevocationList {
	return must(x509.ParseRevocationList(MarshalUnsigned(must(n.MarshalTBS(ca, algorithm, 5, now, now)), algorithm)))
}

func summary(n *Builder, err error) string {
	if err != nil {
		return err.Error()
	}
	list, text := written(n), ""
	for _, e := range list.RevokedCertificateEntries {
		text += fmt.Sprintf("%v:%d ", e.SerialNumber, e.ReasonCode)
	}
	for _, e := range list.Extensions[2:] {
		text += e.Id.String() + " "
	}
	return fmt.Sprintf("#%v %s%v", list.Number, text, n.Warnings)
}

func TestEntriesKeepTheirBytes(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for range 100 {
		var all entries
		for range r.IntN(20) {
			more := ext(strings.Repeat("x", r.IntN(300)), 1, 2, r.IntN(1<<30))
			more.Critical = r.IntN(2) == 0
			e := entry(int64(r.Uint64()), r.IntN(7), slices.Repeat([]pkix.Extension{more}, r.IntN(2))...)
			e.RevocationTime = now.AddDate(r.IntN(100)-50, 0, 0)
			all = append(all, e)
		}
		list := former(r.Int64N(10), all)
		before, after := must(x509.ParseRevocationList(list.Raw)), written(must(Merge(ca, []*List{list, list})))
		if after.Number.Cmp(before.Number) <= 0 || !slices.EqualFunc(before.RevokedCertificateEntries,
			after.RevokedCertificateEntries,
			func(a, b x509.RevocationListEntry) bool { return bytes.Equal(a.Raw, b.Raw) }) {
			t.Fatalf("%x became %x", before.Raw, after.Raw)
		}
	}
}

func TestMerge(t *testing.T) {
	base := former(7, entries{entry(1, 1), entry(2, 6)})
	delta := former(8, entries{entry(1, 8), entry(2, 8), entry(3, 4)}, ext("\x02\x01\x07", 2, 5, 29, 27))
	scoped := former(1, nil, ext("\x30\x03\x81\x01\xff", 2, 5, 29, 28))
	windows := former(1, nil, ext("a", 1, 3, 6, 1, 4, 1, 311, 21, 1), ext("b", 1, 3, 6, 1, 4, 1, 311, 21, 4))
	rolled := *windows
	rolled.OtherKey = true
	for want, lists := range map[string][]*List{
		"#8 1:1 2:6 []":                         {base},
		"#9 1:1 3:4 [the previous CRLs differ":  {delta, base},
		"#10 1:1 2:0 [the previous CRLs differ": {base, former(9, entries{entry(1, 0), entry(2, 0)})},
		"a delta CRL":                           {delta, former(6, nil)},
		"indirect CRLs":                         {former(1, entries{entry(1, 0, ext("x", 2, 5, 29, 29))})},
		"the CRLs cover different":              {base, scoped},
		"#5 2.5.29.28 [the new CRL inherits":    {scoped},

		"#5 1.3.6.1.4.1.311.21.1 [omitting extension 1.3.6.1.4.1.311.21.4": {windows},
		"#5 [omitting extension 1.3.6.1.4.1.311.21.1":                      {&rolled},
	} {
		if got := summary(Merge(ca, lists)); !strings.HasPrefix(got, want) {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	n := must(Merge(ca, []*List{scoped}))
	if n.Covers(&x509.Certificate{IsCA: true}) || !n.Covers(new(x509.Certificate)) {
		t.Error("a CRL for end entities must cover them, and no CA")
	}
	for want, c := range map[string][2]int64{
		"#8 1:1 2:6 []": {1, -1}, "#8 1:4 2:6 [replacing the revocation reason of serial 0x1": {1, 4}, "serial 0x1 is permanently": {1, 8},
		"#8 1:1 2:0 [": {2, -1}, "#8 1:1 [": {2, 8}, "#8 1:1 2:6 -1:5 []": {-1, 5},
	} {
		n := must(Merge(ca, []*List{base}))
		if got := summary(n, n.Revoke(big.NewInt(c[0]), Reason(c[1]))); !strings.HasPrefix(got, want) {
			t.Errorf("revoking %v: got %s, want %s", c, got, want)
		}
	}
}

func TestNumbersExceedThoseThatARestoreHasLost(t *testing.T) {
	const number = 1 << 40 // above the Unix time
	numberAfter := func(wait time.Duration) int64 {
		stored := must(NewStored(big.NewInt(number).Bytes(), now, nil))
		tbs := must(must(Merge(ca, []*List{stored})).MarshalTBS(ca, algorithm, 5, now.Add(wait), now))
		return must(parse(MarshalUnsigned(tbs, algorithm))).Number.Int64()
	}
	if early, lost, next := numberAfter(-time.Hour), numberAfter(time.Hour), numberAfter(2*time.Hour); early <= number ||
		lost <= early || next <= lost {
		t.Errorf("%d, %d and %d follow %d", early, lost, next, number)
	}
}

func index() string {
	text := "V\t20600101000000Z\t\tAA\tunknown\t/CN=a b\nE\t200101000000Z\t\tAB\tunknown\t/CN=c\n"
	for i, reason := range []string{
		"", ",unspecified", ",keyCompromise", ",cacompromise", ",affiliationChanged", ",superseded",
		",cessationOfOperation", ",certificateHold", ",holdInstruction,holdInstructionReject",
		",holdInstruction,Hold Instruction Call Issuer", ",holdInstruction,1.2.3", ",keyTime,20190101000000Z",
		",CAkeyTime,20190101000000Z",
	} {
		text += fmt.Sprintf("R\t491231000000Z\t200101000000Z%s\t%X\tunknown\t/CN=%d\n", reason, 0x80+i, i)
	}
	return text
}

func next(content string) *x509.RevocationList {
	return written(must(Merge(ca, must(Read([]byte(content))))))
}

func TestIndexAsEditorsSaveIt(t *testing.T) {
	text := index()
	for _, saved := range []string{
		"\uFEFF" + strings.ReplaceAll(text, "\n", "\r\n"), strings.ReplaceAll(text, "\n", "\r"),
		strings.ReplaceAll(text, "\t", "  "), "# ours\n\n" + strings.TrimSpace(text),
		"\xff\xfe" + strings.Join(strings.Split(text, ""), "\x00") + "\x00",
	} {
		if got := next(saved); len(got.RevokedCertificateEntries) != 13 || !bytes.Equal(got.Raw, next(text).Raw) {
			t.Errorf("%q gives other entries", saved)
		}
	}
	for _, bad := range []string{
		"", "hello", "R\t1Z\t\t01\tunknown", "V\t1Z\t200101000000Z\t01\tunknown", "R\t1Z\t200101000000Z\t01",
		"R\t1Z\t201301000000Z\t01\tx", "R\t1Z\t200101000000Z,lost\t01\tx", "R\t1Z\t200101000000Z,keyTime\t01\tx",
	} {
		if _, err := Read([]byte(bad)); err == nil {
			t.Errorf("%q is read", bad)
		}
	}
}

func TestIndexGivesTheEntriesOfOpenSSL(t *testing.T) {
	testtier.Programs(t, "openssl")
	for _, text := range []string{index(), "R\t491231000000Z\t200101000000Z\t01\tunknown\t/CN=version 1\n"} {
		c := exec.Command("sh", "-ec", `cat >index; printf '[x]\ndatabase=index\n' >cnf
			openssl req -x509 -newkey ed25519 -nodes -keyout key -subj /CN=CA -out crt
			openssl ca -config cnf -name x -cert crt -keyfile key -md default -gencrl -crldays 1`)
		c.Dir, c.Stdin, c.Stderr = t.TempDir(), strings.NewReader(text), os.Stderr
		if got, want := next(text).Raw, next(string(must(c.Output()))).Raw; !bytes.Equal(got, want) {
			t.Errorf("got %x\nwant %x", got, want)
		}
	}
}

func TestLongListShowsItsNewestEntries(t *testing.T) {
	var all entries
	for i := range int64(300) {
		all = append(all, entry(i, 0))
	}
	all[150].RevocationTime = now.Add(time.Hour)
	signed, _ := tobesigned.SignedPart(former(1, all).Raw)
	if got := fmt.Sprint(tobesigned.Describe(signed)); !strings.Contains(got, "300 entries") ||
		!strings.Contains(got, "0x96 since") || !strings.Contains(got, "0x12b since") {
		t.Error(got)
	}
}

// continues checks that what is read can be written, and is then read and written unchanged.
func continues(t *testing.T, content []byte) {
	lists, err := Read(content)
	if err != nil {
		return
	}
	if complete, err := ParseComplete(content); err == nil {
		stored := must(NewStored(complete.Number.Bytes(), complete.ThisUpdate, complete.Extensions()))
		for i, e := range complete.Entries {
			if err := stored.AddStored(e.Encode(), false); err != nil || !bytes.Equal(stored.Entries[i].Encode(), e.Encode()) {
				t.Fatalf("%x changes when it is stored: %v", e.Encode(), err)
			}
		}
	}
	n, err := Merge(ca, lists)
	if err != nil {
		return
	}
	n.Covers(ca)
	n.number.SetInt64(0)
	if signed, err := n.MarshalTBS(ca, algorithm, 5, now, now); err == nil {
		again := must(Merge(ca, []*List{must(parse(MarshalUnsigned(signed, algorithm)))}))
		if again.number.SetInt64(0); !bytes.Equal(signed, must(again.MarshalTBS(ca, algorithm, 5, now, now))) {
			t.Fatalf("%x changes", signed)
		}
	}
}

func FuzzCRL(f *testing.F) {
	raw := former(1, entries{entry(-1, 1), entry(2, 6)}, ext("\x30\x07\xa0\x05\xa0\x03\x86\x01x", 2, 5, 29, 28)).Raw
	f.Add(raw)
	f.Add(pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: raw}))
	f.Fuzz(continues)
}

func FuzzIndex(f *testing.F) {
	f.Add([]byte(index()))
	f.Fuzz(continues)
}
