package replog

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

func TestARequestLastsWhileItsBytesMove(t *testing.T) {
	t.Parallel()
	const timeout, never = 10 * time.Second, 24 * time.Hour
	for name, test := range map[string]struct {
		size               int
		perPiece, toAnswer time.Duration
		failsAfter         time.Duration // 0: it succeeds
	}{
		"a slow link":             {size: 2 * maxBufferedBytes, perPiece: 15 * time.Second},
		"a buffer before it":      {size: 400 << 10, toAnswer: 100 * time.Second},
		"no bytes move":           {size: 1 << 20, perPiece: never, failsAfter: 26 * time.Second},
		"an unanswered heartbeat": {size: 200, toAnswer: never, failsAfter: timeout},
		"an unanswered snapshot":  {size: 2 * maxBufferedBytes, toAnswer: never, failsAfter: 34*time.Minute + 18*time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				near, far := net.Pipe()
				go func() {
					for left := test.size; left > 0; left -= writeChunkSize {
						<-time.After(test.perPiece)
						if _, err := io.CopyN(io.Discard, far, int64(min(left, writeChunkSize))); err != nil {
							return
						}
					}
					<-time.After(test.toAnswer)
					far.Write([]byte{1})
				}()
				stream, began := &rollingDeadlineConn{Conn: near, timeout: timeout}, time.Now()
				stream.SetDeadline(began.Add(timeout)) // as Raft does
				_, err := stream.Write(make([]byte, test.size))
				if err == nil {
					_, err = stream.Read(make([]byte, 1))
				}
				took := time.Since(began)
				if test.failsAfter == 0 && err != nil || test.failsAfter != 0 && (!errors.Is(err, os.ErrDeadlineExceeded) || took != test.failsAfter) {
					t.Errorf("after %v: %v", took, err)
				}
				near.Close()
				virtualtime.Sleep(never)
			})
		})
	}
}
