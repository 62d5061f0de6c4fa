package applet

// This file implements the commands that read, write, delete and list the card's files.
//
// A file has a two-byte identifier whose high byte, the prefix, is the kind of file. Keys are
// addressed in the same way. P1 and P2 are the parameter bytes of a command (ISO 7816-4), and the
// status errors become the status word of its response.

import (
	"bytes"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
)

// fileContent returns the content of a file.
func (c *Card) fileContent(id uint16) ([]byte, error) {
	if id == fileIdentity {
		return c.certificate, nil
	}
	content, found := c.files.contents[id]
	if !found {
		return nil, statusNoFile
	}
	return content, nil
}

// selectTargetFile selects the file that P1 and P2 identify, and returns its identifier. If both
// are zero, it returns the file that is already selected.
func (c *Card) selectTargetFile(cmd command) uint16 {
	if id := uint16(cmd.p1)<<8 | uint16(cmd.p2); id != 0 {
		c.currentFile = id
	}
	return c.currentFile
}

// parseOffset splits command data into tag-length-value fields, and extracts the offset (tag 54).
func parseOffset(data []byte) (fields []cvc.Element, offset int, err error) {
	if fields, err = cvc.Split(data); err != nil {
		return nil, 0, statusWrongData
	}
	value, found := cvc.Find(fields, 0x54)
	switch {
	case found && len(value) == 1:
		return fields, int(value[0]), nil
	case found && len(value) == 2:
		return fields, int(value[0])<<8 | int(value[1]), nil
	}
	return nil, 0, statusWrongData
}

// requireLogin returns an error unless the user is logged in.
func (c *Card) requireLogin() error {
	info, err := c.device.Info(background)
	switch {
	case err != nil:
		return err
	case !info.LoggedIn:
		return statusLoginRequired
	}
	return nil
}

// readBinary implements READ BINARY with an offset. If the file ends before the requested length,
// it returns the available data together with statusShort.
func (c *Card) readBinary(cmd command) ([]byte, error) {
	id := c.selectTargetFile(cmd)
	if id>>8 == prefixSecretData {
		if err := c.requireLogin(); err != nil {
			return nil, err
		}
	}
	content, err := c.fileContent(id)
	if err != nil {
		return nil, err
	}

	_, offset, err := parseOffset(cmd.data)
	if err != nil {
		return nil, err
	}
	if offset > len(content) {
		return nil, statusWrongOffset
	}
	content = content[offset:]
	if cmd.expectedLength > len(content) {
		return content, statusShort
	}
	if cmd.expectedLength > 0 {
		content = content[:cmd.expectedLength]
	}
	return content, nil
}

// isWritable reports whether commands may write a file.
func isWritable(id uint16) bool {
	switch id >> 8 {
	case prefixDescription, prefixPublic, prefixData, prefixSecretData,
		prefixCertificateDescription, prefixDataDescription, prefixCACertificate:
		return true
	}
	return id == fileToken || id == fileWrappedKey
}

// updateBinary implements UPDATE BINARY with an offset, creating the file if necessary. At offset 0
// the data (tag 53) replaces the whole file. At other offsets it overwrites or extends the file.
func (c *Card) updateBinary(cmd command) ([]byte, error) {
	if err := c.requireLogin(); err != nil {
		return nil, err
	}
	id := c.selectTargetFile(cmd)
	if !isWritable(id) {
		return nil, statusNotAllowed
	}

	fields, offset, err := parseOffset(cmd.data)
	if err != nil {
		return nil, err
	}
	data, found := cvc.Find(fields, 0x53)
	old := c.files.contents[id]
	switch {
	case !found:
		return nil, statusWrongData
	case offset > len(old):
		return nil, statusWrongOffset
	case offset+len(data) > maxFile:
		return nil, statusFull
	}

	next := append(bytes.Clone(old[:offset]), data...)
	if offset > 0 && len(next) < len(old) {
		next = append(next, old[len(next):]...)
	}
	return nil, c.storeFile(id, next)
}

// storeFile writes a file, or returns statusFull if there is not enough memory. The memory of the
// previous version is reused, unless Quirks.FreesLate is set and the length changes. That memory
// then becomes garbage, which is unavailable until the host triggers a garbage collection.
func (c *Card) storeFile(id uint16, content []byte) error {
	free, err := c.freeBytes()
	if err != nil {
		return err
	}
	garbage := 0
	if old, found := c.files.contents[id]; found {
		free += len(old) + fileOverhead
		if c.quirks.FreesLate && len(old) != len(content) {
			garbage = len(old) + fileOverhead
		}
	}
	if len(content)+fileOverhead > free-garbage {
		return statusFull
	}

	if err := c.files.write(id, content); err != nil {
		return err
	}
	c.garbageBytes += garbage
	return nil
}

// deleteFile implements DELETE FILE. An identifier that starts with prefixKey deletes a key.
func (c *Card) deleteFile(cmd command) ([]byte, error) {
	if cmd.p1 != 0x02 || cmd.p2 != 0 { // P1 = 02 means that the data is a file identifier
		return nil, statusWrongParameters
	}
	if len(cmd.data) != 2 {
		return nil, statusWrongLength
	}
	if err := c.requireLogin(); err != nil {
		return nil, err
	}

	freeBefore, err := c.freeBytes()
	if err != nil {
		return nil, err
	}
	if err := c.removeObject(uint16(cmd.data[0])<<8 | uint16(cmd.data[1])); err != nil {
		return nil, err
	}
	return nil, c.recordGarbage(freeBefore)
}

// removeObject deletes a file or a key.
func (c *Card) removeObject(id uint16) error {
	if id>>8 == prefixKey {
		if _, found := c.firmware.Object(hsm.Slot(id & 0xFF)); !found {
			return statusNoFile
		}
		if err := c.device.Delete(background, hsm.Slot(id&0xFF)); err != nil {
			return err
		}
		return c.device.Sync(background)
	}
	if _, found := c.files.contents[id]; !found {
		return statusNoFile
	}
	return c.files.remove(id)
}

// enumerate implements ENUMERATE OBJECTS. It returns the two-byte identifiers of the device's own
// certificate and key, of the other keys, and of the files that no quirk hides.
func (c *Card) enumerate(cmd command) ([]byte, error) {
	if cmd.p1 != 0 || cmd.p2 != 0 {
		return nil, statusWrongParameters
	}
	out := []byte{fileIdentity >> 8, fileIdentity & 0xFF, prefixKey, 0}
	for _, object := range c.firmware.Objects() {
		out = append(out, prefixKey, byte(object.Slot))
	}
	for _, id := range c.files.sortedIDs() {
		if !c.quirks.hides(id) {
			out = append(out, byte(id>>8), byte(id))
		}
	}
	return out, nil
}
