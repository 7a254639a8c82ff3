//! Test of `kvindex demo --stay`: the printed commands work, and Ctrl-C stops it cleanly.

use kvindex_testkit::wait;
use kvindex_testkit_node::{Process, Signal, command_without_settings};

use crate::demo_cases::case;
use crate::node::{kvindex, unwrapped};

#[test]
fn printed_commands_work_until_ctrl_c() {
    let path = case("dp");
    let mut command = kvindex(&["demo", "--stay", "--recording", path.to_str().unwrap()]);
    // Other tests expect no node at the default port.
    command.args(["--listen", "127.0.0.1:0"]);
    let mut demo = Process::start(&mut command);
    let printed: Vec<String> = std::iter::repeat_with(|| demo.read_line())
        .take_while(|line| line != "468 of 468 equal")
        .collect();
    let pasted: Vec<&String> = printed
        .iter()
        .filter(|line| line.contains(" --server "))
        .collect();
    assert_eq!(pasted.len(), 4, "{printed:?}");
    wait::until_blocking("hits shows the engines' hit rate", || {
        let output = command_without_settings("sh")
            .args(["-c", pasted[0].as_str()])
            .output()
            .unwrap();
        let text = unwrapped(&String::from_utf8(output.stdout).unwrap());
        wait::satisfies(text, |text| text.contains("by the engines' own counters"))
    });
    for line in &pasted[1..] {
        let output = command_without_settings("sh")
            .args(["-c", line.as_str()])
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(
            ["dp0", "dp1", "dp2"]
                .iter()
                .all(|worker| text.contains(worker)),
            "{line}: {text}"
        );
    }
    let file = pasted
        .iter()
        .find_map(|line| line.split('\'').nth(1))
        .unwrap()
        .to_owned();
    assert!(std::path::Path::new(&file).exists());
    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().success());
    assert!(
        !std::path::Path::new(&file).exists(),
        "{file} is left behind"
    );
}
