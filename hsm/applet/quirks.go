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

// Quirks selects behaviour that varies between real cards and readers. DESIGN.md lists the source
// of each quirk. The zero value is a card with firmware 3.5 in a reader without size limits.
//
// The comments give commands (such as 80 50) and the status words of responses (such as 6A84) in
// hexadecimal, as in ISO 7816-4.
//
// The file quirks.json in a card's directory holds the JSON encoding of a Quirks.
type Quirks struct {
	// Firmware is the version that the card reports, such as "3.2". The default is "3.5".
	//
	//   - Before 2.0, a blank card responds to a query of the user PIN's status with 6984.
	//   - Version 3.1 fails with 6F00 to unwrap an RSA or EC key that has an algorithm list.
	//   - From 4.0, a card initialised without a share count responds to a DKEK query with 6A86.
	//
	// The weak AES key generation of versions 3.1 and 3.2 is not emulated.
	Firmware string `json:"firmware,omitempty"`
	// FreesLate defers garbage collection until the host queries the free memory (80 50 without data)
	// or initialises the card. INITIALIZE erases a card that has objects, but then reports 6A84 (memory full).
	FreesLate bool `json:"frees_late,omitempty"`
	// Describes makes the card write its own PKCS#15 description of each key that it generates or
	// unwraps, overwriting the host's.
	Describes bool `json:"describes,omitempty"`
	// WholeBytes rounds the field size in wrapped EC keys up to whole bytes: 528 bits for P-521.
	WholeBytes bool `json:"whole_bytes,omitempty"`
	// LongHolder gives a new card a certificate holder reference of 20 characters, and so a serial of 15.
	LongHolder bool `json:"long_holder,omitempty"`
	// RequestFirst puts a certificate request at the start of a new card's certificate file.
	RequestFirst bool `json:"request_first,omitempty"`
	// Uses limits the number of signatures, RSA decryptions and key agreements per key. Zero means
	// no limit. The counts are not persisted.
	Uses int `json:"uses,omitempty"`
	// MaxCommand and MaxAnswer are the reader's size limits, in bytes, for a command and for a response
	// including its status word. The reader silently truncates longer data. Zero means no limit.
	MaxCommand int `json:"max_command,omitempty"`
	MaxAnswer  int `json:"max_answer,omitempty"`
	// NoChains makes the card reject command chaining with 6884.
	NoChains bool `json:"no_chains,omitempty"`
	// ClearsDKEK enables the command 80 52 04, which requires a login and clears the DKEK but not the
	// keys. The card then accepts new shares and wraps the keys under the new DKEK. Without this
	// quirk, the command fails with 6A86.
	ClearsDKEK bool `json:"clears_dkek,omitempty"`
	// HidesContents omits certificate and data files (CAxx, CDxx, CExx, CFxx) from ENUMERATE OBJECTS.
	// They can still be read and deleted.
	HidesContents bool `json:"hides_contents,omitempty"`
}

// AllQuirks returns a Quirks in which every field except HidesContents is set.
func AllQuirks() Quirks {
	return Quirks{
		Firmware: "4.0", FreesLate: true, Describes: true, WholeBytes: true, LongHolder: true, RequestFirst: true,
		Uses: 10000, MaxCommand: 1014, MaxAnswer: 1014, NoChains: true, ClearsDKEK: true,
	}
}

// quirksFile is an optional file that the user writes in a card's directory.
const quirksFile = "quirks.json"

// loadQuirks reads quirksFile in dir. It returns the zero value if the file does not exist.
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

// version returns the major and minor firmware version.
func (q Quirks) version() (high, low byte, err error) {
	if q.Firmware == "" {
		return defaultMajor, defaultMinor, nil
	}
	first, second, _ := strings.Cut(q.Firmware, ".")
	major, majorErr := strconv.ParseUint(first, 10, 8)
	minor, minorErr := strconv.ParseUint(second, 10, 8)
	if majorErr != nil || minorErr != nil {
		return 0, 0, fmt.Errorf("invalid firmware %q: must be a version such as 3.5", q.Firmware)
	}
	return byte(major), byte(minor), nil
}

// hides reports whether ENUMERATE omits a file.
func (q Quirks) hides(id uint16) bool {
	switch id >> 8 { // the high byte of a file ID specifies the kind of file
	case prefixCACertificate, prefixSecretData, prefixPublic, prefixData:
		return q.HidesContents
	}
	return false
}

// truncateCommand applies the reader's size limit to a command.
func (q Quirks) truncateCommand(apdu []byte) []byte {
	if q.MaxCommand > 0 && len(apdu) > q.MaxCommand {
		return apdu[:q.MaxCommand]
	}
	return apdu
}

// truncateResponse applies the reader's size limit to response data, reserving two bytes for the status word.
func (q Quirks) truncateResponse(data []byte) []byte {
	if q.MaxAnswer > 0 && len(data)+2 > q.MaxAnswer {
		return data[:max(q.MaxAnswer-2, 0)]
	}
	return data
}

// keyDescription returns the DER-encoded PKCS#15 description that a card with Quirks.Describes
// writes. Its label and identifier are derived from the key number.
func keyDescription(object hsm.Object) []byte {
	const integer, octetString, utf8String, sequence = 0x02, 0x04, 0x0C, 0x30 // DER tags
	const subclassTag, typeTag = 0xA0, 0xA1                                   // PKCS#15 attribute groups
	familyTags := map[hsm.Family]uint32{hsm.FamilyRSA: sequence, hsm.FamilyEC: 0xA0, hsm.FamilyAES: 0xA8}
	encode := func(tag uint32, content ...[]byte) []byte { return cvc.Append(nil, tag, content...) }

	label := encode(utf8String, fmt.Appendf(nil, "CARD%d", object.Slot))
	id := sha256.Sum256([]byte{byte(object.Slot)})
	size := encode(integer, []byte{byte(object.Type.Bits() >> 8), byte(object.Type.Bits())})
	emptyPath := encode(sequence, encode(octetString))
	var subclassAttributes []byte
	if object.Type.Symmetric() {
		subclassAttributes = encode(subclassTag, encode(sequence, size))
	}
	// The outer tag specifies the key family. It encloses the common object attributes (the label), the common key
	// attributes (the identifier), any subclass attributes, and the type attributes (a path and the size in bits).
	return encode(familyTags[object.Type.Family()],
		encode(sequence, label), encode(sequence, encode(octetString, id[:20])),
		subclassAttributes, encode(typeTag, encode(sequence, emptyPath, size)))
}
