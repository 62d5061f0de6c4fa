//go:build pkcs11

package pcsc

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"strings"
)

// Each open card has a helper, a child process that is connected to the card exclusively. Other processes
// cannot query such a card, yet they need its serial to distinguish a card in use from a missing one.
// The helper therefore announces the serial in the name of an abstract unix socket, which is listed in
// /proc and disappears when the helper exits.

// announcementPrefix returns the part of the socket name that precedes the serial. It identifies the
// instance of pcscd (by its socket path), the reader, and the reader's count of card insertions and
// removals (events). The count prevents an announcement from applying to the next card in that reader.
func announcementPrefix(reader string, events uint32) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%d", os.Getenv(socketVariable), reader, events))
	return fmt.Sprintf("@keycustodian-card-%x-", sum[:16])
}

// announce publishes the serial of the card in reader until the result is closed. It returns nil if the
// socket cannot be created.
func announce(reader string, events uint32, serial string) io.Closer {
	if runtime.GOOS != "linux" { // only Linux has abstract sockets
		return nil
	}
	conn, err := net.ListenPacket("unixgram", announcementPrefix(reader, events)+serial)
	if err != nil {
		return nil
	}
	return conn
}

// announcedSerial returns the serial that a helper has announced for the card in reader, or "" if there is none.
func announcedSerial(reader string, events uint32) string {
	sockets, err := os.ReadFile("/proc/self/net/unix")
	if err != nil {
		return ""
	}
	_, serial, _ := strings.Cut(string(sockets), " "+announcementPrefix(reader, events))
	serial, _, _ = strings.Cut(serial, "\n")
	return serial
}
