package node

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/transport"
)

// Available checks that a node could listen at Listen, APIListen, TransitListen and Socket. It requires no other
// field and creates no files. Call it before the first [Open], which would detect an unusable address only after
// creating a data directory and a device, and would leave those behind.
func (c Config) Available() error {
	network := c.Network
	if network == nil {
		network = transport.TCP()
	}

	// The listeners stay open until the end, so that two fields with the same address conflict.
	var bound []net.Listener
	defer func() {
		for _, l := range bound {
			l.Close()
		}
	}()
	for _, endpoint := range []struct{ action, address string }{
		{"listen", c.Listen}, {"listen for the API", c.APIListen}, {"listen for Transit", c.TransitListen},
	} {
		if endpoint.address == "" {
			continue
		}
		listener, err := network.Listen(endpoint.address)
		if err != nil {
			return fmt.Errorf("node: %s on %s: %w", endpoint.action, endpoint.address, err)
		}
		bound = append(bound, listener)
	}
	if c.Socket == "" {
		return nil
	}
	if err := c.checkSocketAvailable(); err != nil {
		return &httpapi.SocketError{Path: c.Socket, Err: err}
	}
	return nil
}

func (c Config) checkSocketAvailable() error {
	if err := unixsocket.CheckPath(c.Socket); err != nil {
		return err
	}
	// A stale socket can be replaced. IsStale fails if the path is a socket in use, or another kind of file.
	if _, err := unixsocket.IsStale(c.Socket); err != nil {
		return err
	}
	dir := filepath.Dir(c.Socket)
	if relative, err := filepath.Rel(c.Dir, dir); c.Dir != "" && err == nil && filepath.IsLocal(relative) {
		return nil // the socket is inside the data directory, which Open creates
	}
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}
	if !info.IsDir() {
		return errors.New("the socket's parent path is not a directory")
	}
	return nil
}
