package escrow

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
)

// A file: magic (9) || version (2) || length of the whole file (4) || content, canonical CBOR ||
// SHA-256 (32) of everything before it. The checksum shows damage; it does not protect against a
// forger.
const (
	fileMagic         = "KCESCROW\n"
	fileVersion       = 1
	headerSize        = len(fileMagic) + 2 + 4
	checksumSize      = sha256.Size
	MaxFileSize       = 48 << 10 // bytes of a file
	maxClusterNameLen = 256      // bytes of the cluster's name
)

// File is one person's file. Everything in it is public, except what is inside the ciphertexts.
type File struct {
	ClusterName string // its name; Sharing.Plan.Cluster has its ID
	// Ceremony is the one ceremony in which the escrow was dealt. An escrow that is tried again is
	// another ceremony, and files of the two do not fit together.
	Ceremony   [16]byte
	Time       int64         // when the ceremony was opened, in Unix milliseconds
	People     []dkek.Person // everyone who gets a share, in the order of the plan's holders
	PersonName string        // of the person whose file it is
	Sharing    *dkek.Sharing
	// Ciphertexts has one age file from each dealer, in the plan's order, encrypted to the person:
	// y (32) || x (1) || salt (16).
	Ciphertexts [][]byte
}

// fileBody is a File's CBOR.
type fileBody struct {
	ClusterName string        `cbor:"1,keyasint"`
	Ceremony    [16]byte      `cbor:"2,keyasint"`
	Time        int64         `cbor:"3,keyasint"`
	People      []dkek.Person `cbor:"4,keyasint"`
	PersonName  string        `cbor:"5,keyasint"`
	Sharing     []byte        `cbor:"6,keyasint"` // dkek.Sharing.Encode
	Ciphertexts [][]byte      `cbor:"7,keyasint"`
}

// Encode returns the file's bytes, at most MaxFileSize.
func (f *File) Encode() ([]byte, error) {
	if err := f.validate(); err != nil {
		return nil, err
	}
	sharing, err := f.Sharing.Encode()
	if err != nil {
		return nil, err
	}
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return nil, err
	}
	body, err := mode.Marshal(fileBody{f.ClusterName, f.Ceremony, f.Time, f.People, f.PersonName, sharing, f.Ciphertexts})
	if err != nil {
		return nil, err
	}
	total := headerSize + len(body) + checksumSize
	if total > MaxFileSize {
		return nil, fmt.Errorf("escrow: a file of %d bytes: %d at most", total, MaxFileSize)
	}
	out := append(make([]byte, 0, total), fileMagic...)
	out = binary.BigEndian.AppendUint16(out, fileVersion)
	out = binary.BigEndian.AppendUint32(out, uint32(total))
	out = append(out, body...)
	sum := sha256.Sum256(out)
	return append(out, sum[:]...), nil
}

// validate refuses a file whose public parts do not belong to one escrow.
func (f *File) validate() error {
	fail := func(format string, args ...any) error {
		return &dkek.ShareError{Op: opRead, Reason: dkek.BadFormat, Detail: fmt.Sprintf(format, args...)}
	}
	if err := f.Sharing.Validate(); err != nil {
		return err
	}
	if err := f.Sharing.Plan.Escrows(f.Ceremony, f.People); err != nil {
		return err
	}
	switch {
	case f.Ceremony == [16]byte{}:
		return fail("no ceremony")
	case len(f.ClusterName) > maxClusterNameLen:
		return fail("the cluster's name is longer than %d bytes", maxClusterNameLen)
	case f.personIndex() < 0:
		return fail("%.80q is not one of its people", f.PersonName)
	case len(f.Ciphertexts) != len(f.Sharing.Dealings):
		return fail("%d ciphertexts of %d dealers", len(f.Ciphertexts), len(f.Sharing.Dealings))
	case slices.ContainsFunc(f.Ciphertexts, func(c []byte) bool { return len(c) == 0 || len(c) > maxCiphertextSize }):
		return fail("a ciphertext is empty or longer than %d bytes", maxCiphertextSize)
	}
	return nil
}

const opRead = "read escrow file"

// Parse reads a file, and refuses one that is damaged, has another version or is no escrow file.
// It needs no identity, and so cannot tell whether the share is good: [File.Open] does.
func Parse(data []byte) (*File, error) {
	fail := func(reason dkek.Reason, format string, args ...any) (*File, error) {
		return nil, &dkek.ShareError{Op: opRead, Reason: reason, Detail: fmt.Sprintf(format, args...)}
	}
	switch {
	case len(data) > MaxFileSize:
		return fail(dkek.BadLength, "longer than %d bytes", MaxFileSize)
	case len(data) < headerSize+checksumSize:
		if !bytes.HasPrefix(data, []byte(fileMagic)) {
			return fail(dkek.BadFormat, "not an escrow file")
		}
		return fail(dkek.Truncated, "%d bytes", len(data))
	}
	body, sum := data[:len(data)-checksumSize], data[len(data)-checksumSize:]
	said := binary.BigEndian.Uint32(data[headerSize-4:])
	known := bytes.HasPrefix(data, []byte(fileMagic))
	if actual := sha256.Sum256(body); !bytes.Equal(actual[:], sum) {
		switch {
		case !known:
			return fail(dkek.BadFormat, "not an escrow file")
		case said > uint32(len(data)) && said <= MaxFileSize:
			return fail(dkek.Truncated, "%d of %d bytes", len(data), said)
		}
		return fail(dkek.Damaged, "a bit was changed")
	}
	switch v := binary.BigEndian.Uint16(data[len(fileMagic):]); {
	case !known:
		return fail(dkek.BadFormat, "not an escrow file")
	case v != fileVersion:
		return fail(dkek.BadFormat, "version %d, and this program reads %d: use the one that wrote it, or a later one", v, fileVersion)
	case said != uint32(len(data)):
		return fail(dkek.BadFormat, "its length differs from the one written in it")
	}
	return parseBody(body[headerSize:])
}

func parseBody(body []byte) (*File, error) {
	var c fileBody
	mode, err := cbor.DecOptions{
		DupMapKey: cbor.DupMapKeyEnforcedAPF, IndefLength: cbor.IndefLengthForbidden, TagsMd: cbor.TagsForbidden,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField, MaxNestedLevels: 4,
	}.DecMode()
	if err != nil {
		return nil, err
	}
	if err := mode.Unmarshal(body, &c); err != nil {
		return nil, &dkek.ShareError{Op: opRead, Reason: dkek.BadFormat, Detail: err.Error()}
	}
	sharing, err := dkek.ParseSharing(c.Sharing)
	if err != nil {
		return nil, err
	}
	f := &File{ClusterName: c.ClusterName, Ceremony: c.Ceremony, Time: c.Time, People: c.People, PersonName: c.PersonName, Sharing: sharing, Ciphertexts: c.Ciphertexts}
	if err := f.validate(); err != nil {
		return nil, err
	}
	again, err := f.Encode()
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(again[headerSize:len(again)-checksumSize], body) {
		return nil, &dkek.ShareError{Op: opRead, Reason: dkek.BadFormat, Detail: "not in canonical form"}
	}
	return f, nil
}
