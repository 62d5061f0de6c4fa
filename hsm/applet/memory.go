package applet

// freeBytes returns the memory that is free for keys and files. Memory that was deleted and not yet
// collected counts as used.
func (c *Card) freeBytes() (int, error) {
	info, err := c.device.Info(background)
	if err != nil {
		return 0, err
	}
	return info.FreeBytes - c.files.usedBytes - c.garbage, nil
}

// recordGarbage notes that a change has released memory, if the card frees it only later. before is
// what was free before the change.
func (c *Card) recordGarbage(freeBefore int) error {
	freeAfter, err := c.freeBytes()
	if err == nil && c.quirks.FreesLate {
		c.garbage += max(freeAfter-freeBefore, 0)
	}
	return err
}

// reportFreeMemory is INITIALIZE without data. It collects what was deleted, and answers the free
// memory, a byte without a known meaning, and the firmware's version.
func (c *Card) reportFreeMemory() ([]byte, error) {
	c.garbage = 0
	free, err := c.freeBytes()
	if err != nil {
		return nil, err
	}
	free = max(free, 0)
	return []byte{byte(free >> 24), byte(free >> 16), byte(free >> 8), byte(free), 0, c.major, c.minor}, nil
}
