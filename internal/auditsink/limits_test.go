package auditsink

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// A proxy whose daemon is down accepts connections, and closes them unread.
func TestSyslogThatEndsEachConnectionTakesNothing(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	go func() {
		for {
			c, err := listener.Accept()
			if err != nil {
				return
			}
			time.AfterFunc(5*time.Millisecond, func() { c.Close() })
		}
	}()
	s, taken := open(t, "syslog+tcp://"+listener.Addr().String()), 0
	for range 10 {
		if send(t, s, "1") == nil {
			taken++
		}
	}
	if taken > 1 { // a busy machine may close one too late
		t.Errorf("%d batches count as delivered", taken)
	}
}

func TestSyslogSendsAgainWhatAResetConnectionHad(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	s := open(t, "syslog+tcp://"+listener.Addr().String())
	mustSend(t, s, "1")
	mustSend(t, s, "2")
	must(listener.Accept()).Close()
	l := s.Destination.(*syslog).conn
	<-l.done
	l.lifetime = minHealthyLifetime
	messages := daemon(t, listener)
	mustSend(t, s, "3")
	for _, line := range []string{"1", "2", "3"} {
		wantMessage(t, <-messages, rfc5424, line)
	}
}

func TestWebhookSplitsWhatIsTooLarge(t *testing.T) {
	var mu sync.Mutex
	var stored []string
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if len(body) > 5 {
			w.WriteHeader(http.StatusRequestEntityTooLarge)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		stored = append(stored, strings.Fields(string(body))...)
	}))
	defer server.Close()
	s, lines := open(t, server.URL), strings.Fields("1 2 3 4 5 6 7 8 9")
	mustSend(t, s, lines...)
	if err := send(t, s, "too long alone"); err == nil || !strings.Contains(err.Error(), "413") {
		t.Error(err)
	}
	mu.Lock()
	defer mu.Unlock()
	if !slices.Equal(stored, lines) {
		t.Error(stored)
	}
}
