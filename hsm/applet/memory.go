package applet

// This file accounts for the card's memory. Some real cards cannot reuse the memory of a deleted
// key or file until the host triggers a garbage collection. Quirks.FreesLate emulates such a card,
// and c.garbageBytes counts the bytes that await collection.

import "encoding/binary"

// freeBytes returns the memory available for keys and files. Uncollected garbage counts as used.
// The result can be negative after a key is added, because the device does not account for files.
func (c *Card) freeBytes() (int, error) {
	info, err := c.device.Info(background)
	if err != nil {
		return 0, err
	}
	return info.FreeBytes - c.files.usedBytes - c.garbageBytes, nil
}

// recordGarbage counts the memory that a deletion released as garbage, if Quirks.FreesLate is set.
// freeBefore is the result of freeBytes before the deletion.
func (c *Card) recordGarbage(freeBefore int) error {
	freeAfter, err := c.freeBytes()
	if err == nil && c.quirks.FreesLate {
		c.garbageBytes += max(freeAfter-freeBefore, 0)
	}
	return err
}

// reportFreeMemory implements INITIALIZE DEVICE without data. It collects the garbage and returns the
// free memory (four bytes), a byte of unknown meaning, and the firmware version (two bytes).
func (c *Card) reportFreeMemory() ([]byte, error) {
	c.garbageBytes = 0
	free, err := c.freeBytes()
	if err != nil {
		return nil, err
	}
	response := binary.BigEndian.AppendUint32(nil, uint32(max(free, 0)))
	return append(response, 0, c.firmwareMajor, c.firmwareMinor), nil
}
