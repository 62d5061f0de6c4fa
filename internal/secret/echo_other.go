//go:build !linux

package secret

// disableEcho does nothing on systems other than Linux. term.ReadPassword still turns off the
// terminal's echo while it reads a line, but input that arrives between two reads is displayed.
func disableEcho(int) (restore func()) { return func() {} }

// discardInput does nothing on systems other than Linux, so unread input remains in the terminal.
func discardInput(int) {}
