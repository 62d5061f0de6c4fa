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

// The layout of an escrow file, with big-endian integers, is:
//
//	offset  size  field
//	     0     9  fileMagic
//	     9     2  version
//	    11     4  length of the whole file
//	    15   ...  fileBody, in canonical CBOR
//	   ...    32  checksum: the SHA-256 hash of all preceding bytes
//
// The checksum detects accidental damage. It does not protect against forgery.
const (
	fileMagic         = "KCESCROW\n"
	fileVersion       = 1
	versionOffset     = len(fileMagic)
	fileSizeOffset    = versionOffset + 2
	headerSize        = fileSizeOffset + 4
	checksumSize      = sha256.Size
	MaxFileSize       = 48 << 10 // maximum length of an escrow file in bytes
	maxClusterNameLen = 256      // maximum length of File.ClusterName in bytes
)

// A File holds one person's share of an escrow, which is a sharing of the DKEK among people. The share
// is encrypted to that person, the file's owner. Everything else in the file is public.
type File struct {
	// ClusterName is the name of the cluster, for display. Its ID is Sharing.Plan.Cluster.
	ClusterName string

	// Ceremony is the ID of the ceremony that dealt the escrow. A retry is a new ceremony, and files
	// from different ceremonies cannot be combined.
	Ceremony [16]byte

	// Time is when the ceremony was opened, in Unix milliseconds.
	Time int64

	// People lists everyone who holds a share, in the order of Sharing.Plan.Holders.
	People []dkek.Person

	// PersonName is the name of the file's owner, who is one of People.
	PersonName string

	// Sharing is the public description of the escrow, against which the share is verified.
	Sharing *dkek.Sharing

	// Ciphertexts holds the owner's share: one sub-share from each dealer, in the order of
	// Sharing.Plan.Dealers. Each is an age file produced by [Seal].
	Ciphertexts [][]byte
}

// fileBody is the CBOR representation of a [File].
type fileBody struct {
	ClusterName string        `cbor:"1,keyasint"`
	Ceremony    [16]byte      `cbor:"2,keyasint"`
	Time        int64         `cbor:"3,keyasint"`
	People      []dkek.Person `cbor:"4,keyasint"`
	PersonName  string        `cbor:"5,keyasint"`
	Sharing     []byte        `cbor:"6,keyasint"` // the result of dkek.Sharing.Encode
	Ciphertexts [][]byte      `cbor:"7,keyasint"`
}

// Encode validates the file and returns its encoding. It fails if the encoding would be longer than
// [MaxFileSize].
func (f *File) Encode() ([]byte, error) {
	if err := f.validate(); err != nil {
		return nil, err
	}
	encodedSharing, err := f.Sharing.Encode()
	if err != nil {
		return nil, err
	}
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return nil, err
	}
	body, err := mode.Marshal(fileBody{
		ClusterName: f.ClusterName,
		Ceremony:    f.Ceremony,
		Time:        f.Time,
		People:      f.People,
		PersonName:  f.PersonName,
		Sharing:     encodedSharing,
		Ciphertexts: f.Ciphertexts,
	})
	if err != nil {
		return nil, err
	}

	fileSize := headerSize + len(body) + checksumSize
	if fileSize > MaxFileSize {
		return nil, fmt.Errorf("escrow: the file would be %d bytes long, but the limit is %d", fileSize, MaxFileSize)
	}
	out := append(make([]byte, 0, fileSize), fileMagic...)
	out = binary.BigEndian.AppendUint16(out, fileVersion)
	out = binary.BigEndian.AppendUint32(out, uint32(fileSize))
	out = append(out, body...)
	checksum := sha256.Sum256(out)
	return append(out, checksum[:]...), nil
}

// validate checks that the public fields of the file are within their limits and consistently describe
// one escrow.
func (f *File) validate() error {
	fail := func(format string, args ...any) error {
		return &dkek.ShareError{Op: opRead, Reason: dkek.BadFormat, Detail: fmt.Sprintf(format, args...)}
	}
	if err := f.Sharing.Validate(); err != nil {
		return err
	}
	// The holders of the sharing must be exactly these people, in the same order.
	if err := f.Sharing.Plan.ValidateEscrowPeople(f.Ceremony, f.People); err != nil {
		return err
	}

	switch {
	case f.Ceremony == [16]byte{}:
		return fail("the ceremony ID is missing")
	case len(f.ClusterName) > maxClusterNameLen:
		return fail("the cluster's name is longer than %d bytes", maxClusterNameLen)
	case f.personIndex() < 0:
		return fail("the file's owner %.80q is not one of the escrow's share holders", f.PersonName)
	case len(f.Ciphertexts) != len(f.Sharing.Dealings): // a sharing has one dealing per dealer
		return fail("the file has %d ciphertexts, expected %d", len(f.Ciphertexts), len(f.Sharing.Dealings))
	case slices.ContainsFunc(f.Ciphertexts, func(c []byte) bool { return len(c) == 0 || len(c) > maxCiphertextSize }):
		return fail("a ciphertext is empty or longer than %d bytes", maxCiphertextSize)
	}
	return nil
}

// opRead is the [dkek.ShareError.Op] of the errors that this package creates for a malformed file.
const opRead = "read escrow file"

// Parse decodes and validates an escrow file. It rejects data that is damaged, has an unsupported
// version or is not an escrow file. It does not decrypt the share, so only [File.Open] can tell whether
// the share is valid.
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

	// Verify the checksum before the version and the length, so that a flipped bit in those fields is
	// not reported as an unsupported format. If the checksum is wrong, the header serves only to choose
	// the most likely cause.
	content, checksum := data[:len(data)-checksumSize], data[len(data)-checksumSize:]
	declaredSize := binary.BigEndian.Uint32(data[fileSizeOffset:])
	hasMagic := bytes.HasPrefix(data, []byte(fileMagic))
	if actual := sha256.Sum256(content); !bytes.Equal(actual[:], checksum) {
		switch {
		case !hasMagic:
			return fail(dkek.BadFormat, "not an escrow file")
		case declaredSize > uint32(len(data)) && declaredSize <= MaxFileSize:
			return fail(dkek.Truncated, "%d of %d bytes", len(data), declaredSize)
		}
		return fail(dkek.Damaged, "the file is corrupt")
	}
	switch version := binary.BigEndian.Uint16(data[versionOffset:]); {
	case !hasMagic:
		return fail(dkek.BadFormat, "not an escrow file")
	case version != fileVersion:
		return fail(dkek.BadFormat, "the file has format version %d, but this program reads version %d: "+
			"use the release that wrote it, or a later one",
			version, fileVersion)
	case declaredSize != uint32(len(data)):
		return fail(dkek.BadFormat, "the file's size does not match its header")
	}
	return parseBody(content[headerSize:])
}

// parseBody decodes and validates the CBOR between a file's header and its checksum.
func parseBody(data []byte) (*File, error) {
	var body fileBody
	mode, err := cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		MaxNestedLevels:   4,
	}.DecMode()
	if err != nil {
		return nil, err
	}
	if err := mode.Unmarshal(data, &body); err != nil {
		return nil, &dkek.ShareError{Op: opRead, Reason: dkek.BadFormat, Detail: err.Error()}
	}
	sharing, err := dkek.ParseSharing(body.Sharing)
	if err != nil {
		return nil, err
	}

	f := &File{
		ClusterName: body.ClusterName,
		Ceremony:    body.Ceremony,
		Time:        body.Time,
		People:      body.People,
		PersonName:  body.PersonName,
		Sharing:     sharing,
		Ciphertexts: body.Ciphertexts,
	}
	if err := f.validate(); err != nil {
		return nil, err
	}

	// The decoder tolerates some non-canonical input, such as integers that are longer than necessary.
	// Encoding the file again exposes it.
	reencoded, err := f.Encode()
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(reencoded[headerSize:len(reencoded)-checksumSize], data) {
		return nil, &dkek.ShareError{Op: opRead, Reason: dkek.BadFormat, Detail: "not in canonical form"}
	}
	return f, nil
}
