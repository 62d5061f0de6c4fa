package smartcard

import (
	"bytes"
	"crypto/elliptic"
	"encoding/hex"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// These descriptions were written by OpenSC 0.23 to an emulated card.
func TestDescriptionsOfOpenSC(t *testing.T) {
	for text, want := range map[string]description{
		"3029300F0C067273616B6579030206C0040101300A04011003020470020101A10A30083002040002020800": {hsm.FamilyRSA, 2048, "rsakey", []byte{0x10}},
		"A029300E0C0565636B6579030206C0040101300B0401200303073080020102A10A30083002040002020100": {hsm.FamilyEC, 256, "eckey", []byte{0x20}},
	} {
		data, err := hex.DecodeString(text)
		if err != nil {
			t.Fatal(err)
		}
		got, err := parseDescription(data)
		if err != nil || got.Family != want.Family || got.Bits != want.Bits || got.Label != want.Label || !bytes.Equal(got.ID, want.ID) {
			t.Errorf("%+v, %v, want %+v", got, err, want)
		}
		// This driver encodes the description to the same bytes.
		if again := want.encode(hsm.Slot(data[bytes.Index(data, []byte{0x02, 0x01})+2])); !bytes.Equal(again, data) {
			t.Errorf("encoded as %X, want %X", again, data)
		}
	}
	if label := parseTokenLabel([]byte("\x30\x10\x02\x01\x00\x80\x07mylabel\x03\x02\x05\x20")); label != "mylabel" {
		t.Errorf("label %q", label)
	}
}

func TestDescriptionsReadBack(t *testing.T) {
	for _, keyType := range AllTypes() {
		for _, a := range []hsm.Attributes{
			{}, {Label: "a"}, {Label: string(bytes.Repeat([]byte("é"), 32)), Tag: bytes.Repeat([]byte{200}, hsm.MaxTag)}, {Tag: []byte{0}},
		} {
			d, err := parseDescription(newDescription(200, keyType.Family(), keyType.Bits(), a).encode(200))
			got := d.attributes(200)
			if err != nil || got.Label != a.Label || !bytes.Equal(got.Tag, a.Tag) {
				t.Errorf("%s: %+v, %v", keyType, got, err)
			}
			if d.Family != keyType.Family() || d.Bits != keyType.Bits() {
				t.Errorf("%s: %s %d", keyType, d.Family, d.Bits)
			}
		}
	}
}

// Options and version are the last five bytes of their object. A shorter object is ignored.
func TestControlInformation(t *testing.T) {
	for control, want := range map[string]struct {
		options int
		version string
	}{
		"\x6F\x07\x85\x05\x01\x02\xFF\x03\x05":         {0x0102, "3.5"},
		"\x62\x09\x85\x07\x09\x09\x01\x02\xFF\x03\x05": {0x0102, "3.5"},
		"\x6F\x06\x85\x04\x01\x02\x03\x05":             {0, "unknown"},
		"\x6F\x07\x85\x05\x01\x02\xFF\x03":             {0, "unknown"},
		"\x30\x07\x85\x05\x01\x02\xFF\x03\x05":         {0, "unknown"},
		"\x6F\x00":                                     {0, "unknown"},
		"":                                             {0, "unknown"},
	} {
		if options, version := parseControlInfo([]byte(control)); options != want.options || version != want.version {
			t.Errorf("%X: options %04X, version %s", control, options, version)
		}
	}
}

// A card is known by the holder in its first certificate, without the last five characters. Some
// cards begin with a request, some have a longer holder, and the vendor's keys are on a curve that
// cvc does not read.
func TestSerials(t *testing.T) {
	brainpool := cvc.Append(nil, 0x7F49, cvc.Append([]byte("\x06\x0A\x04\x00\x7F\x00\x07\x02\x02\x02\x02\x03"), 0x81, bytes.Repeat([]byte{0xA9}, 32)))
	for holder, want := range map[string]string{
		"DENK010000000001": "DENK0100000", "DECM01234567890100001": "", "DECM0123456789000001": "DECM01234567890",
		"DECM012345600001": "DECM0123456", "00001": "", "DE\x00M00001": "",
	} {
		certificate := cvc.Append(nil, 0x7F21, cvc.Append(nil, 0x7F4E, brainpool, cvc.Append(nil, 0x5F20, []byte(holder))),
			cvc.Append(nil, 0x5F37, make([]byte, 64)))
		request := cvc.Append(nil, 0x67, certificate, cvc.Append(nil, 0x42, []byte("ANOTHER00001")), cvc.Append(nil, 0x5F37, make([]byte, 64)))
		for _, file := range [][]byte{certificate, request, append(request, certificate...)} {
			if serial, err := parseSerial(file); serial != want || (err == nil) != (want != "") {
				t.Errorf("%q: serial %q, %v, want %q", holder, serial, err, want)
			}
		}
	}
}

// The vendor's scripts know two prefixes for a key. Reference 0 is the card's own key.
func TestInventory(t *testing.T) {
	all := parseInventory([]byte("\x2F\x02\xCC\x00\xFF\x00\xCC\x07\xFF\x02\xC4\x07\xCC"))
	if !slices.Equal(all.keys, []hsm.Slot{2, 7}) || len(all.files) != 2 || !all.files[0xC407] || !all.files[0x2F02] {
		t.Errorf("%+v", all)
	}
}

func FuzzParsers(f *testing.F) {
	f.Add(newDescription(1, hsm.FamilyRSA, 2048, hsm.Attributes{Label: "a"}).encode(1))
	f.Add(newDescription(200, hsm.FamilyAES, 256, hsm.Attributes{Tag: []byte{1}}).encode(200))
	f.Add([]byte("\x30\x10\x02\x01\x00\x80\x07mylabel\x03\x02\x05\x20"))
	f.Add([]byte("\x6F\x07\x85\x05\x00\x01\xFF\x03\x05"))
	f.Add(journal{1, "UTKC00001", newDescription(1, hsm.FamilyEC, 256, hsm.Attributes{Label: "a"}).encode(1)}.encode())
	f.Fuzz(func(t *testing.T, data []byte) {
		if d, err := parseDescription(data); err == nil {
			if a := d.attributes(1); len(a.Tag) > hsm.MaxTag {
				t.Error("a tag that is too long")
			}
		}
		parseTokenLabel(data)
		parseControlInfo(data)
		if serial, err := parseSerial(data); err == nil && serial == "" {
			t.Error("an empty serial")
		}
		parseDKEKStatus(data)
		parseFreeMemory(data, statusOK)
		if j, ours := parseJournal(data); ours && (len(j.description) == 0 || j.slot > maxSlots) {
			t.Errorf("%+v", j)
		}
		parseSharedSecret(data, 32)
		parsePublicKeyFile(data)
		for _, slot := range parseInventory(data).keys {
			if slot < 1 || slot > maxSlots {
				t.Errorf("slot %d", slot)
			}
		}
		if s, err := parseSignature(data, make([]byte, 20)); err == nil {
			s.candidates(elliptic.P256())
		}
	})
}

// A description of 256 bits may be that of a Brainpool key.
func TestACurveIsNotGuessedFromItsSize(t *testing.T) {
	for described, want := range map[hsm.KeyType]hsm.KeyType{hsm.ECDSAP256: "", hsm.RSA2048: hsm.RSA2048, hsm.AES128: hsm.AES128, "": ""} {
		if got := inferKeyType(hsm.Object{Type: described}, nil); got != want {
			t.Errorf("a key that is described as %q is listed as %q", described, got)
		}
	}
}
