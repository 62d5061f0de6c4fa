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

// Other processes cannot query a card to which a helper is connected exclusively. The helper therefore
// publishes the card's serial in the name of an abstract unix socket, which disappears when the helper
// exits. The name depends on the reader's count of insertions and removals (events), so that it does not
// apply to the next card in that reader.

// announcementPrefix returns the part of the socket name that precedes the serial.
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
