// A program that reacts to signals as a Go wesher does. It needs a moment to leave after SIGTERM, and a second SIGTERM
// kills it. Go's runtime ignores SIGUSR1, which would end most other programs.
//
// /run/found shows the interface as it was at the start, and /run/left exists after a clean exit.
package main

import (
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM)
	link, _ := exec.Command("ip", "link", "show", "wgoverlay").CombinedOutput()
	_ = os.WriteFile("/run/found", link, 0o644)
	<-signals
	signal.Stop(signals)
	time.Sleep(500 * time.Millisecond)
	_ = os.WriteFile("/run/left", nil, 0o644)
}
