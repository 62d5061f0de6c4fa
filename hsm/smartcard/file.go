package smartcard

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// Each file and key in a card has a two-byte identifier. The prefix constants are values of the first byte. For a
// key and its files, the second byte is the key reference (the slot number). The file constants are whole identifiers.
const (
	prefixKey             = 0xCC   // a key, not a file
	prefixOtherKey        = 0xFF   // also a key, according to the vendor's scripts; its kind is undocumented
	prefixDescription     = 0xC4   // the PKCS #15 description of a key
	prefixPublic          = 0xCE   // a key's certificate, or a certificate request with its public key
	prefixCACert          = 0xCA   // a certificate without a key
	prefixCertDescription = 0xC8   // the description of a certificate
	prefixData            = 0xCF   // a data object
	prefixSecretData      = 0xCD   // a confidential data object
	prefixDataDescription = 0xC9   // the description of data
	fileIdentity          = 0x2F02 // the card's own certificate
	fileTokenInfo         = 0x2F03 // contains the card's label
	fileJournal           = 0xCFFF // a backup of the description of a key that is being generated: see journal.go
	fileBlob              = 0x2F10 // a wrapped key that is too long for one command
)

func fileID(prefix int, slot hsm.Slot) int { return prefix<<8 | int(slot) }

// splitFileID is the inverse of fileID.
func splitFileID(id int) (prefix int, slot hsm.Slot) { return id >> 8, hsm.Slot(id & 0xFF) }

// readCommand returns the command that reads size bytes of a file. Tag 54 holds the two-byte offset.
func readCommand(id, offset, size int) apdu {
	return apdu{
		instruction: insReadBinary, p1: byte(id >> 8), p2: byte(id),
		data: []byte{0x54, 0x02, byte(offset >> 8), byte(offset)}, responseLen: size,
	}
}

// errNoFile means that a file does not exist.
var errNoFile = errors.New("no such file")

func isNoFile(err error) bool { return errors.Is(err, errNoFile) }

// readFile reads a whole file. If the file does not exist, the error wraps errNoFile. If the card rejects the
// command, the error names the file. Here and below, op names the calling operation in error messages.
func (d *Device) readFile(ctx context.Context, op string, id int) ([]byte, error) {
	chunkSize := min(readChunkSize, d.options.Answer-statusSize) // Answer is the reader's maximum response size
	return d.readFileWith(ctx, op, id, chunkSize, d.sendWithRetry)
}

// readListedFile is like readFile, but returns nil, nil if the file is not in listed or does not exist.
func (d *Device) readListedFile(ctx context.Context, op string, id int, listed inventory) ([]byte, error) {
	if !listed.files[id] {
		return nil, nil
	}
	content, err := d.readFile(ctx, op, id)
	if isNoFile(err) {
		return nil, nil
	}
	return content, err
}

// readFileWith is like readFile, but reads chunkSize bytes at a time and sends the commands with send.
func (d *Device) readFileWith(ctx context.Context, op string, id, chunkSize int, send sendFunc) ([]byte, error) {
	var content []byte
	for len(content) < maxFile {
		offset := len(content)
		data, word, err := send(ctx, op, readCommand(id, offset, chunkSize))
		failed := word != statusOK && word != statusEndOfFile
		switch {
		case err != nil:
			return nil, err
		case word == statusNoFile || word == statusNotFound:
			return nil, fmt.Errorf("file %04X: %w", id, errNoFile)
		case word == statusBadOffset && offset > 0: // the previous chunk was the last
			return content, nil
		case failed && chunkSize > maxShortResponse:
			// Each response ends with a two-byte status word. If the card reader has truncated a long response, word
			// is really file data. Retry with a size that needs no extended-length command.
			chunkSize = maxShortResponse
			continue
		case failed:
			return nil, d.statusErrorFor(op, fmt.Sprintf("file %04X", id), word)
		}
		content = append(content, data...)
		// A chunk that is smaller than requested may have been truncated by the card reader. It marks the end of the
		// file only if the content so far is well formed.
		if len(data) == 0 || (len(data) < chunkSize && isCompleteTLV(content)) {
			return content, nil
		}
	}
	return nil, d.fail(op, hsm.ErrTooLarge, fmt.Sprintf("file %04X has more than %d bytes", id, maxFile))
}

// isCompleteTLV reports whether content consists of complete tag-length-value elements, as the files that the driver
// reads are expected to.
func isCompleteTLV(content []byte) bool {
	_, err := cvc.Split(content)
	return err == nil
}

// writeFile creates or overwrites a file, in chunks that the card and reader accept.
func (d *Device) writeFile(ctx context.Context, op string, id int, content []byte) error {
	d.memory.known = false // invalidate the cached amount of free memory
	// Buffer is the maximum command size that the card and reader are configured to accept.
	chunkSize := min(d.options.Buffer, safeCommandSize) - commandOverhead
	if d.options.shortLengthsOnly() {
		chunkSize = ShortCommand - commandOverhead
	}
	// The loop runs at least once, so that an empty file is created too.
	for offset := 0; offset == 0 || offset < len(content); offset += chunkSize {
		part := content[offset:min(offset+chunkSize, len(content))]
		// In UPDATE BINARY (D7), tag 54 holds the offset and tag 53 the data.
		data := cvc.Append([]byte{0x54, 0x02, byte(offset >> 8), byte(offset)}, 0x53, part)
		command := apdu{instruction: insUpdateBinary, p1: byte(id >> 8), p2: byte(id), data: data}
		if _, err := d.execute(ctx, op, command); err != nil {
			return err
		}
	}
	return nil
}

// deleteObject deletes a file or key, and reports whether it existed.
func (d *Device) deleteObject(ctx context.Context, op string, id int) (bool, error) {
	d.memory.known = false // invalidate the cached amount of free memory
	command := apdu{instruction: insDelete, p1: 0x02, data: []byte{byte(id >> 8), byte(id)}}
	_, word, err := d.sendWithRetry(ctx, op, command)
	if err != nil {
		return false, err
	}
	if id == fileJournal {
		d.mayHaveJournal = false
	}
	if word == statusNoFile || word == statusNotFound {
		return false, nil
	}
	return true, d.statusError(op, word)
}

// inventory lists the keys and files in a card. Some card readers silently truncate long responses. enumerate fails if
// the list reaches the reader's configured limit, but a reader may have a lower limit that is not configured.
type inventory struct {
	keys           []hsm.Slot
	files          map[int]bool // the set of file identifiers
	mayBeTruncated bool         // the list is long enough that some readers would truncate it
}

func (i inventory) hasKey(slot hsm.Slot) bool { return slices.Contains(i.keys, slot) }

// mayBeTruncated reports whether a response, with its status word, reaches the reader's configured limit. It returns
// false if extended-length commands are disabled, because a long response is then fetched in small chunks.
func (d *Device) mayBeTruncated(data []byte) bool {
	return !d.options.shortLengthsOnly() && len(data)+statusSize >= d.options.Answer
}

// enumerate lists the card's keys and files, apart from the card's own key (reference 0).
func (d *Device) enumerate(ctx context.Context, op string) (inventory, error) {
	data, err := d.execute(ctx, op, apdu{class: classVendor, instruction: insEnumerate, responseLen: anyLength})
	if err != nil {
		return inventory{}, err
	}
	if d.mayBeTruncated(data) {
		return inventory{}, d.fail(op, hsm.ErrTooLarge,
			"the card has more objects than its reader can list: use another reader")
	}
	listed := parseInventory(data)
	listed.mayBeTruncated = len(data) >= minTruncatedList
	return listed, nil
}

// parseInventory parses the response to ENUMERATE OBJECTS, which is a list of two-byte identifiers.
func parseInventory(data []byte) inventory {
	listed := inventory{files: map[int]bool{}}
	seen := [maxSlots + 1]bool{}
	for ; len(data) >= 2; data = data[2:] {
		if data[0] != prefixKey && data[0] != prefixOtherKey {
			listed.files[int(data[0])<<8|int(data[1])] = true
			continue
		}
		seen[data[1]] = true
	}
	for slot := 1; slot <= maxSlots; slot++ {
		if seen[slot] {
			listed.keys = append(listed.keys, hsm.Slot(slot))
		}
	}
	return listed
}
