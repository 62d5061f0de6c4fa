package service

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestALineIsWrittenWhenWriteReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		if fmt.Fprintln(NewLog(&out), "last words"); out.String() != "last words\n" {
			t.Errorf("the log has %q", &out)
		}
	})
}

func TestALogThatIsNotReadStopsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reader, writer := io.Pipe()
		log, began := NewLog(writer), time.Now()
		const length, kept = 1024, 1 + maxBacklog/1024
		for i := range kept + 7 {
			fmt.Fprintf(log, "%*d\n", length-1, i)
		}
		if waited := time.Since(began); waited != logWriteTimeout {
			t.Errorf("all lines together waited %v", waited)
		}
		var out strings.Builder
		go io.Copy(&out, reader)
		synctest.Wait()
		writer.Close()
		lines := strings.Split(strings.TrimSuffix(out.String(), "\n"), "\n")
		if len(lines) != kept+1 || strings.TrimSpace(lines[kept-1]) != fmt.Sprint(kept-1) || !strings.HasSuffix(lines[kept], `too slow" lines=7`) {
			t.Errorf("%d lines, the last is %q", len(lines), lines[len(lines)-1])
		}
	})
}
