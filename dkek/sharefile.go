package dkek

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// SealPurpose is the key derivation label for share files. Pass it to [secret.NewBox] together with the
// node's seal secret, the secret that protects the node's files at rest. The resulting box is the
// authenticated cipher that encrypts the shares.
const SealPurpose = "share"

// A share file stores a node's [Share] on disk, encrypted ("sealed") under the node's seal secret.
// Its layout, with big-endian integers, is:
//
//	offset  size  field
//	     0     8  shareFileMagic
//	     8     2  version
//	    10     4  length of the whole file
//	    14    16  node ID of the holder
//	    30     4  length n of the sharing
//	    34     n  the encoded Sharing, in the clear
//	  34+n   ...  the sealed share, with all preceding bytes as additional data
//	   ...    32  checksum: the SHA-256 hash of all preceding bytes
//
// The checksum distinguishes a damaged file from a wrong seal secret. It covers only public data and
// ciphertext, so it reveals nothing about the share.
//
// A file of remainderFileVersion contains a [Remainder] instead, and has the DKEK's check value after the sharing.
const (
	shareFileMagic       = "KCSHARE\n"
	shareFileVersion     = 1
	remainderFileVersion = 2
	checksumSize         = sha256.Size

	shareFileVersionOffset     = len(shareFileMagic)
	shareFileSizeOffset        = shareFileVersionOffset + 2
	shareFileHolderOffset      = shareFileSizeOffset + 4
	shareFileSharingSizeOffset = shareFileHolderOffset + len(NodeID{})
	shareFileHeaderSize        = shareFileSharingSizeOffset + 4
)

// A ShareFile is a parsed share file whose share is still encrypted. Its exported fields are
// available without the seal secret. They have passed the checksum, but are not authenticated until
// [ShareFile.Open] succeeds.
type ShareFile struct {
	Holder  NodeID
	Sharing *Sharing
	// WithheldKCV is the check value of the DKEK if the file contains a [Remainder], and otherwise zero.
	WithheldKCV KCV

	additionalData []byte // the bytes of the file that precede the sealed share
	sealed         []byte // the encrypted share
}

// SealAtRest verifies the share against sharing, and returns the content of a share file for it. box
// must be derived from the node's seal secret with [SealPurpose].
func (s *Share) SealAtRest(box *secret.Box, sharing *Sharing) ([]byte, error) {
	if err := s.Verify(sharing); err != nil {
		return nil, err
	}
	return encodeShareFile(box, s.holder, sharing, KCV{}, s.data)
}

// IsRemainder reports whether the file contains a [Remainder] instead of a share.
func (f *ShareFile) IsRemainder() bool { return f.WithheldKCV != KCV{} }

// encodeShareFile returns a share file that contains data. withheld becomes [ShareFile.WithheldKCV].
func encodeShareFile(box *secret.Box, holder NodeID, sharing *Sharing, withheld KCV, data *Secret) ([]byte, error) {
	encodedSharing, err := sharing.Encode()
	if err != nil {
		return nil, err
	}
	version, kcv := uint16(shareFileVersion), []byte(nil)
	if withheld != (KCV{}) {
		version, kcv = remainderFileVersion, withheld[:]
	}

	fileSize := shareFileHeaderSize + len(encodedSharing) + len(kcv) + encryptedShareSize(sharing) + checksumSize
	out := make([]byte, 0, fileSize)
	out = append(out, shareFileMagic...)
	out = binary.BigEndian.AppendUint16(out, version)
	out = binary.BigEndian.AppendUint32(out, uint32(fileSize))
	out = append(out, holder[:]...)
	out = binary.BigEndian.AppendUint32(out, uint32(len(encodedSharing)))
	out = append(out, encodedSharing...)
	out = append(out, kcv...)
	data.With(func(plaintext []byte) {
		additionalData := out
		sealed := box.Seal(plaintext, additionalData)
		out = append(out, sealed...)
	})
	checksum := sha256.Sum256(out)
	out = append(out, checksum[:]...)

	if len(out) != fileSize {
		// Another goroutine wiped the share after Verify, so an empty plaintext was sealed.
		return nil, &ShareError{Op: "seal share", Holder: holder, Reason: Wiped}
	}
	return out, nil
}

// encryptedShareSize returns the size of the sealed share in a share file. A share consists of one
// sub-share per dealer, and sharing.Dealings has one entry per dealer.
func encryptedShareSize(sharing *Sharing) int {
	return len(sharing.Dealings)*subShareSize + secret.BoxOverhead
}

// ParseShareFile verifies the checksum of a share file and decodes its public part. It does not
// decrypt the share.
func ParseShareFile(content []byte) (*ShareFile, error) {
	fail := func(reason Reason, detail string) (*ShareFile, error) {
		return nil, &ShareError{Op: "read share file", Reason: reason, Detail: detail}
	}
	if len(content) > maxShareFileSize {
		return fail(BadLength, fmt.Sprintf("longer than %d bytes", maxShareFileSize))
	}
	if len(content) < shareFileHeaderSize+checksumSize {
		return fail(Truncated, fmt.Sprintf("%d bytes", len(content)))
	}

	// Verify the checksum before the version and the length, so that a flipped bit in those fields is
	// not reported as an unsupported format. If the checksum is wrong, the header serves only to choose
	// the most likely cause.
	body, checksum := content[:len(content)-checksumSize], content[len(content)-checksumSize:]
	declaredSize := binary.BigEndian.Uint32(content[shareFileSizeOffset:])
	hasMagic := bytes.HasPrefix(content, []byte(shareFileMagic))
	if actual := sha256.Sum256(body); !bytes.Equal(actual[:], checksum) {
		switch {
		case !hasMagic:
			return fail(BadFormat, "not a share file")
		case declaredSize > uint32(len(content)) && declaredSize <= maxShareFileSize:
			return fail(Truncated, fmt.Sprintf("%d of %d bytes", len(content), declaredSize))
		}
		return fail(Damaged, "")
	}

	// The file is intact. Validate its header.
	version := binary.BigEndian.Uint16(content[shareFileVersionOffset:])
	switch {
	case !hasMagic:
		return fail(BadFormat, "not a share file")
	case version != shareFileVersion && version != remainderFileVersion:
		return fail(BadFormat, fmt.Sprintf("version %d, this program reads up to %d", version, remainderFileVersion))
	case declaredSize != uint32(len(content)):
		return fail(BadFormat, "its length differs from the one written in it")
	}

	// Split the rest of the body into the sharing and the sealed share.
	sharingSize := binary.BigEndian.Uint32(body[shareFileSharingSizeOffset:])
	if uint64(sharingSize) > uint64(len(body)-shareFileHeaderSize) {
		return fail(BadFormat, "its sharing is longer than the file")
	}
	body = bytes.Clone(body) // the result must not alias the caller's buffer
	sharingEnd := shareFileHeaderSize + int(sharingSize)
	file := &ShareFile{additionalData: body[:sharingEnd], sealed: body[sharingEnd:]}
	copy(file.Holder[:], body[shareFileHolderOffset:])
	sharing, err := ParseSharing(body[shareFileHeaderSize:sharingEnd])
	if err != nil {
		return nil, err
	}
	if version == remainderFileVersion {
		kcvEnd := sharingEnd + copy(file.WithheldKCV[:], file.sealed)
		file.additionalData, file.sealed = body[:kcvEnd], body[kcvEnd:]
		if !file.IsRemainder() || sharing.Plan.Threshold != 1 {
			return fail(BadFormat, "a remainder requires a check value and a threshold of 1")
		}
	}
	if len(file.sealed) != encryptedShareSize(sharing) {
		return fail(BadLength, "")
	}
	file.Sharing = sharing
	return file, nil
}

// CheckMatches returns a [*ShareError] unless the file is labelled as holder's share of sharing. The
// error's reason identifies the first property that differs.
func (f *ShareFile) CheckMatches(sharing *Sharing, holder NodeID) error {
	var reason Reason
	have, want := &f.Sharing.Plan, &sharing.Plan
	switch {
	case have.Cluster != want.Cluster:
		reason = WrongCluster
	case have.Epoch != want.Epoch:
		reason = WrongEpoch
	case have.Attempt != want.Attempt:
		reason = WrongAttempt
	case f.Holder != holder:
		reason = WrongHolder
	case f.Sharing.Hash() != sharing.Hash():
		reason = WrongSharing
	default:
		return nil
	}
	return &ShareError{
		Op:     "open share file",
		Holder: holder,
		Reason: reason,
		Detail: fmt.Sprintf("the file is of cluster %v, epoch %d, attempt %d, holder %v",
			have.Cluster, have.Epoch, have.Attempt, f.Holder),
	}
}

// Open decrypts the share and verifies it against the sharing in the file. The caller must wipe the
// result.
//
// A decryption failure is reported as [WrongSealSecret], because the checksum has ruled out accidental
// damage. A file that was tampered with and given a new checksum produces the same error.
func (f *ShareFile) Open(box *secret.Box) (*Share, error) {
	data, err := f.decrypt(box)
	if err != nil {
		return nil, err
	}
	return newVerifiedShare("open share file", f.Sharing, f.Holder, data)
}

// Reseal returns the content of the file, decrypted with oldBox and encrypted with newBox.
func (f *ShareFile) Reseal(oldBox, newBox *secret.Box) ([]byte, error) {
	data, err := f.decrypt(oldBox)
	if err != nil {
		return nil, err
	}
	defer data.Wipe()
	return encodeShareFile(newBox, f.Holder, f.Sharing, f.WithheldKCV, data)
}

// decrypt returns the sealed part of the file, which the caller must wipe.
func (f *ShareFile) decrypt(box *secret.Box) (*Secret, error) {
	// secret.Take moves the plaintext into locked memory. In builds that support it, secret.Do wipes the
	// temporary copies that the decryption leaves behind.
	var data *Secret
	secret.Do(func() {
		plaintext, err := box.Open(f.sealed, f.additionalData)
		if err != nil {
			return // data remains nil
		}
		data = secret.Take(plaintext)
	})
	if data == nil {
		return nil, &ShareError{Op: "open share file", Holder: f.Holder, Reason: WrongSealSecret}
	}
	return data, nil
}

// OpenAtRest parses a share file, checks that it contains holder's share of sharing, and decrypts the
// share. The caller must wipe the result.
func OpenAtRest(box *secret.Box, content []byte, sharing *Sharing, holder NodeID) (*Share, error) {
	file, err := ParseShareFile(content)
	if err != nil {
		var shareErr *ShareError
		if errors.As(err, &shareErr) {
			shareErr.Holder = holder // ParseShareFile cannot tell whose file it failed to parse
		}
		return nil, err
	}
	if err := file.CheckMatches(sharing, holder); err != nil {
		return nil, err
	}
	return file.Open(box)
}
