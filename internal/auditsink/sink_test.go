package auditsink

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func open(t *testing.T, url string) *Sink {
	t.Helper()
	sinks, err := ParseAndAppend(nil, url, false, "a")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(sinks[0].Close)
	return sinks[0]
}

func send(t *testing.T, s *Sink, lines ...string) error {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var batch [][]byte
	for _, line := range lines {
		batch = append(batch, []byte(line))
	}
	return s.Send(ctx, batch)
}

func mustSend(t *testing.T, s *Sink, lines ...string) {
	t.Helper()
	if err := send(t, s, lines...); err != nil {
		t.Fatal(err)
	}
}

func write(t *testing.T, content []byte) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestURLs(t *testing.T) {
	for url, want := range map[string]string{
		"file:///var/log//a%20b": "file:/var/log/a b",
		"syslog:":                "syslog:/dev/log",
		"syslog+tls://[::1]#ca=/ca.pem&facility=local3": "syslog+tls://[::1]:6514",
		"https://h.example/SECRET?SECRET#ca=/ca.pem":    "https://h.example",
		"file:audit.log":                                   "absolute path",
		"file://var/log/a":                                 "absolute path",
		"/var/log/a":                                       "unknown type",
		"SECRET:x":                                         "unknown type",
		"syslog://h.example":                               "syslog+tls://HOST for a remote server",
		"syslog+udp://h.example":                           "cannot be a required",
		"syslog+tcp://h.example#ca=/ca.pem":                "unknown option: the valid options are facility",
		"https://h.example:/in":                            "the port",
		"syslog+tcp://h.example:70000":                     "the port",
		"syslog+tls://h.example?ca=/ca.pem":                "follow #",
		"syslog+tls://h.example#cert=/c.pem":               "specified together",
		"syslog:#facility=kern":                            "the facility",
		"http://h.example/SECRET":                          "unencrypted",
		"https://bob:SECRET@h.example":                     "user or password",
		"https://h.example/SECRET%zz":                      "invalid audit sink URL",
		"https://h.example#token=SECRET":                   "unknown option",
		"https://h.example#SECRET":                         "NAME=VALUE",
		"https://h.example#token-source=SECRET":            "file:PATH or credential:NAME",
		"https://h.example#token-source=fd:3":              "file:PATH or credential:NAME",
		"https://h.example/in?token-source=file:/a/SECRET": "follow #",
	} {
		sinks, err := ParseAndAppend(nil, url, true, "a")
		got := fmt.Sprint(err)
		if err == nil {
			got = sinks[0].Name
		}
		if err == nil && got != want || !strings.Contains(got, want) || strings.Contains(got, "SECRET") {
			t.Errorf("%s: %s, want %s", url, got, want)
		}
	}
	two := must(ParseAndAppend(must(ParseAndAppend(nil, "https://h.example/1", true, "a")), "https://h.example/2", true, "a"))
	if _, err := ParseAndAppend(two, "https://h.example/2#ca=/x", false, "a"); err == nil || two[1].Name != "https://h.example (2)" {
		t.Errorf("%s, %v", two[1].Name, err)
	}
}

func FuzzURL(f *testing.F) {
	f.Add("syslog+tls://[::1]:1#ca=a&cert=b&key=c")
	f.Add("https://h/p?q#token-source=file:/t")
	f.Add("file:/a")
	f.Fuzz(func(t *testing.T, url string) {
		if sinks, err := ParseAndAppend(nil, url, true, "a"); err == nil && (sinks[0].Name == "" || sinks[0].Destination == nil) {
			t.Errorf("%q: %+v", url, sinks[0])
		}
	})
}

func TestFileFollowsRotation(t *testing.T) {
	path := write(t, []byte("torn"))
	s := open(t, "file:"+path)
	has := func(path, want string) {
		t.Helper()
		if got := string(must(os.ReadFile(path))); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	mustSend(t, s, "1", "2")
	mustSend(t, s, "3")
	os.Rename(path, path+".1")
	mustSend(t, s, "4")
	has(path+".1", "torn\n1\n2\n3\n")
	has(path, "4\n")
	if mode := must(os.Stat(path)).Mode(); mode != 0o600 {
		t.Errorf("mode %v", mode)
	}
	os.Truncate(path, 0)
	mustSend(t, s, "5")
	has(path, "5\n")

	os.Remove(path)
	syscall.Mkfifo(path, 0o600)
	if send(t, s, "6") == nil || s.Check(t.Context()) == nil {
		t.Error("a pipe counts as a file")
	}
}

// daemon reads messages with octet counting from each connection.
func daemon(t *testing.T, listener net.Listener) (messages chan string) {
	messages = make(chan string, 100)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			c, err := listener.Accept()
			if err != nil {
				return
			}
			for r := bufio.NewReader(c); ; {
				var length int
				if _, err := fmt.Fscanf(r, "%d", &length); err != nil {
					break
				}
				message := make([]byte, 1+length)
				io.ReadFull(r, message)
				messages <- string(message[1:])
			}
			c.Close()
		}
	}()
	return messages
}

func wantMessage(t *testing.T, got, header, line string) {
	t.Helper()
	if !regexp.MustCompile(`^` + header + line + `$`).MatchString(got) {
		t.Errorf("%q, want %s%s", got, header, line)
	}
}

const rfc5424 = `<86>1 \d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z a keycustodian-audit \d+ - - `

// A daemon that closes the connection may not have read the last batch, so it gets it again.
func TestSyslogOverTCP(t *testing.T) {
	testtier.Long(t)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	s := open(t, "syslog+tcp://"+listener.Addr().String())
	mustSend(t, s, "1", "2")
	must(listener.Accept()).Close()
	<-s.Destination.(*syslog).conn.done
	if send(t, s, "3") == nil {
		t.Error("the early end is no failure")
	}
	messages := daemon(t, listener)
	mustSend(t, s, "3")
	for _, line := range []string{"1", "2", "3"} {
		wantMessage(t, <-messages, rfc5424, line)
	}
}

// What is only in this machine's buffers has not arrived.
func TestSyslogWaitsForTheOtherHost(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux tells")
	}
	small := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return c.Control(func(fd uintptr) { syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_RCVBUF, 1024) })
	}}
	listener := must(small.Listen(t.Context(), "tcp", "127.0.0.1:0")) // nobody reads
	defer listener.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if open(t, "syslog+tcp://"+listener.Addr().String()).Send(ctx, [][]byte{make([]byte, 10<<10)}) == nil {
		t.Error("it counts as delivered")
	}
}

// certificate returns the certificate of httptest, which is for 127.0.0.1, and the files with it and its key.
func certificate(t *testing.T) (pair tls.Certificate, cert, key string) {
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	pair = server.TLS.Certificates[0]
	return pair, write(t, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: pair.Certificate[0]})),
		write(t, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(pair.PrivateKey))}))
}

func TestSyslogOverTLS(t *testing.T) {
	pair, cert, key := certificate(t)
	listener := must(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{pair}, ClientAuth: tls.RequireAnyClientCert}))
	messages, url := daemon(t, listener), "syslog+tls://"+listener.Addr().String()
	if err := send(t, open(t, url), "0"); err == nil || !strings.Contains(err.Error(), "certificate") {
		t.Errorf("a server of an unknown authority: %v", err)
	}
	mustSend(t, open(t, url+"#ca="+cert+"&cert="+cert+"&key="+key), "1")
	wantMessage(t, <-messages, rfc5424, "1")
}

func TestSyslogOnDatagramsAndLocalSockets(t *testing.T) {
	folder := must(os.MkdirTemp("", "s")) // the path of a socket must be short
	defer os.RemoveAll(folder)
	receive := func(c net.PacketConn) string {
		buffer := make([]byte, 1000)
		n, _, _ := c.ReadFrom(buffer)
		return string(buffer[:n])
	}
	udp := must(net.ListenPacket("udp", "127.0.0.1:0"))
	defer udp.Close()
	mustSend(t, open(t, "syslog+udp://"+udp.LocalAddr().String()), "1", "2")
	wantMessage(t, receive(udp), rfc5424, "1")
	wantMessage(t, receive(udp), rfc5424, "2")

	const traditional = `<158>\w{3} [ \d]\d \d\d:\d\d:\d\d keycustodian-audit\[\d+\]: `
	path := filepath.Join(folder, "log")
	s := open(t, "syslog:"+path+"#facility=local3")
	for _, line := range []string{"1", "2"} { // the daemon is restarted
		c := must(net.ListenPacket("unixgram", path))
		mustSend(t, s, line)
		wantMessage(t, receive(c), traditional, line)
		c.Close()
		os.Remove(path)
	}
	if send(t, s, "3") == nil {
		t.Error("it is delivered without a daemon")
	}
	stream := must(net.Listen("unix", path))
	defer stream.Close()
	mustSend(t, s, "4")
	c := must(stream.Accept())
	defer c.Close()
	wantMessage(t, must(bufio.NewReader(c).ReadString('\n')), traditional, "4\n")
}

func TestWebhook(t *testing.T) {
	var status atomic.Int32
	requests := make(chan string, 10)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		said := fmt.Sprintf("%s %s %s %s %q", r.Method, r.URL, r.Header.Get("Authorization"), r.Header.Get("Content-Type"), must(io.ReadAll(r.Body)))
		requests <- said
		if status.Load() == 0 {
			c, _, _ := http.NewResponseController(w).Hijack()
			fmt.Fprintf(c, "%s\r\n\r\n", strings.ReplaceAll(said, " ", "-"))
			c.Close()
			return
		}
		w.Header().Set("Location", "/elsewhere")
		w.WriteHeader(int(status.Load()))
		fmt.Fprint(w, said)
	}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	_, ca, _ := certificate(t)
	token := write(t, []byte("SECRET\r\n"))
	s := open(t, server.URL+"/SECRET?a=b#ca="+ca+"&token-source=file:"+token)
	if s.Destination.(*webhook).transport.Proxy != nil { // no request shows it: loopback never goes through a proxy
		t.Error("it uses a proxy")
	}
	for code, want := range map[int32]string{202: "<nil>", 307: "redirects are not followed", 401: "responded with 401 Unauthorized", 0: "is not valid HTTP"} {
		status.Store(code)
		if got := fmt.Sprint(send(t, s, "1", "2")); !strings.Contains(got, want) || strings.Contains(got, "SECRET") {
			t.Errorf("%d: %s, want %s", code, got, want)
		}
		for first := true; first || len(requests) > 0; first = false { // net/http may repeat a request whose connection broke
			if got := <-requests; got != `POST /SECRET?a=b Bearer SECRET application/x-ndjson "1\n2\n"` {
				t.Errorf("%d: %s", code, got)
			}
		}
	}
	status.Store(200)
	os.WriteFile(token, []byte("Splunk other"), 0o600)
	if mustSend(t, s, "3"); !strings.Contains(<-requests, "=b Splunk other ") {
		t.Error("the new token is not used")
	}
	os.WriteFile(token, []byte("SECRET\nX: y"), 0o600)
	for _, err := range []error{send(t, s, "4"), s.Check(t.Context()), send(t, open(t, server.URL+"/SECRET"), "5")} {
		if err == nil || strings.Contains(err.Error(), "SECRET") || len(requests) > 0 {
			t.Errorf("a token of two lines, or an unknown authority: %v", err)
		}
	}
}
