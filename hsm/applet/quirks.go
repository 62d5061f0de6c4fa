package applet

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// Quirks are ways in which real cards and their readers differ. The sources that describe them are
// in DESIGN.md. The zero value is a card of firmware 3.5 in a reader without limits.
//
// The JSON form is that of the file quirks.json in a card's folder.
type Quirks struct {
	// Firmware is the version that the card names, as "3.2"; empty is "3.5". A blank card before
	// 2.0 answers 6984 about its user PIN. Firmware 3.1 unwraps no RSA or EC key that has an
	// algorithm list (6F00). From 4.0 on, a card without shares answers 6A86 about its DKEK. The
	// AES keys of every version are random here, also those of 3.1 and 3.2.
	Firmware string `json:"firmware,omitempty"`
	// FreesLate: deleted memory stays used until a command asks for the free memory (80 50 without
	// data). INITIALIZE wipes a card that has objects, and then answers 6A84.
	FreesLate bool `json:"frees_late,omitempty"`
	// Describes: the card writes a description of its own when it makes or unwraps a key, over that
	// of the host.
	Describes bool `json:"describes,omitempty"`
	// WholeBytes: the blobs of EC keys name the size of the field in whole bytes, 528 bits for P-521.
	WholeBytes bool `json:"whole_bytes,omitempty"`
	// LongHolder: a new card has a certificate holder of 20 characters, and so a serial of 15.
	LongHolder bool `json:"long_holder,omitempty"`
	// RequestFirst: the file with the certificate of a new card begins with a request.
	RequestFirst bool `json:"request_first,omitempty"`
	// Uses is how often a key that is made or unwrapped here can be used for a signature, a
	// decryption or an agreement; 0 is without limit. Each process starts to count at 0.
	Uses int `json:"uses,omitempty"`
	// MaxCommand and MaxAnswer are the most bytes of a command, and of an answer with its status
	// word, that the reader carries; 0 is without limit. The reader silently drops the data that is
	// too long.
	MaxCommand int `json:"max_command,omitempty"`
	MaxAnswer  int `json:"max_answer,omitempty"`
	// NoChains: a command that is a part of a chain is refused (6884).
	NoChains bool `json:"no_chains,omitempty"`
	// ClearsDKEK: after a login, 80 52 04 clears the DKEK and leaves the keys. The card then takes
	// other shares, and wraps the keys under them. Without this quirk it answers 6A86.
	ClearsDKEK bool `json:"clears_dkek,omitempty"`
	// HidesContents: ENUMERATE lists keys and descriptions, but not the files with certificates and
	// data (CAxx, CDxx, CExx, CFxx). These can still be read and deleted.
	HidesContents bool `json:"hides_contents,omitempty"`
}

// AllQuirks returns quirks of each kind except HidesContents. A card can have all of them at once.
func AllQuirks() Quirks {
	return Quirks{
		Firmware: "4.0", FreesLate: true, Describes: true, WholeBytes: true, LongHolder: true, RequestFirst: true,
		Uses: 10000, MaxCommand: 1014, MaxAnswer: 1014, NoChains: true, ClearsDKEK: true,
	}
}

// quirksFile is the file in a card's folder that has its quirks. A person writes it.
const quirksFile = "quirks.json"

// loadQuirks reads the quirks in a card's folder. Without the file there are none.
func loadQuirks(dir string) (Quirks, error) {
	path := filepath.Join(dir, quirksFile)
	content, err := os.ReadFile(path)
	if os.IsNotExist(err) {
		return Quirks{}, nil
	}
	if err != nil {
		return Quirks{}, err
	}
	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.DisallowUnknownFields()
	var q Quirks
	if err = decoder.Decode(&q); err == nil {
		_, _, err = q.version()
	}
	if err != nil {
		return Quirks{}, fmt.Errorf("%w: %w", hsm.ErrStorage, &os.PathError{Op: "read", Path: path, Err: err})
	}
	return q, nil
}

// version returns the card's firmware.
func (q Quirks) version() (high, low byte, err error) {
	if q.Firmware == "" {
		return defaultMajor, defaultMinor, nil
	}
	first, second, _ := strings.Cut(q.Firmware, ".")
	major, err := strconv.ParseUint(first, 10, 8)
	if err != nil {
		return 0, 0, fmt.Errorf("firmware %q: a version like 3.5 is needed", q.Firmware)
	}
	minor, err := strconv.ParseUint(second, 10, 8)
	if err != nil {
		return 0, 0, fmt.Errorf("firmware %q: a version like 3.5 is needed", q.Firmware)
	}
	return byte(major), byte(minor), nil
}

// hides reports whether ENUMERATE omits a file.
func (q Quirks) hides(id uint16) bool {
	switch id >> 8 {
	case 0xCA, prefixSecretData, prefixPublic, prefixData:
		return q.HidesContents
	}
	return false
}

// truncateCommand returns what the reader passes on of a command.
func (q Quirks) truncateCommand(apdu []byte) []byte {
	if q.MaxCommand > 0 && len(apdu) > q.MaxCommand {
		return apdu[:q.MaxCommand]
	}
	return apdu
}

// truncateResponse returns what the reader passes on of an answer's data.
func (q Quirks) truncateResponse(data []byte) []byte {
	if q.MaxAnswer > 0 && len(data)+2 > q.MaxAnswer {
		return data[:q.MaxAnswer-2]
	}
	return data
}

// keyDescription returns the PKCS#15 description that a card with this quirk writes: a name and an
// identifier of its own.
func keyDescription(object hsm.Object) []byte {
	tags := map[hsm.Family]uint32{hsm.FamilyRSA: 0x30, hsm.FamilyEC: 0xA0, hsm.FamilyAES: 0xA8}
	label := cvc.Append(nil, 0x0C, fmt.Appendf(nil, "CARD%d", object.Slot))
	id := sha256.Sum256([]byte{byte(object.Slot)})
	size := []byte{0x02, 0x02, byte(object.Type.Bits() >> 8), byte(object.Type.Bits())}
	path := cvc.Append(nil, 0x30, []byte{0x04, 0x00})
	sub := []byte(nil)
	if object.Type.Symmetric() {
		sub = cvc.Append(nil, 0xA0, cvc.Append(nil, 0x30, size))
	}
	return cvc.Append(nil, tags[object.Type.Family()], cvc.Append(nil, 0x30, label), cvc.Append(nil, 0x30, cvc.Append(nil, 0x04, id[:20])),
		sub, cvc.Append(nil, 0xA1, cvc.Append(nil, 0x30, path, size)))
}
