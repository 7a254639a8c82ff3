//! Tests of following shell scripts.

use super::*;

const ENV: [(&str, &str); 4] = [
    ("N", "2"),
    ("EMPTY", ""),
    ("POD", "llm-3"),
    ("MORE", "--a '{\"b\": 1}'"),
];

/// Returns the commands named `run`, with `|` between words, `?` for unknown values, and `~` if
/// they may not run.
fn runs(arguments: &[&str]) -> String {
    let mut variables = Variables::default();
    for (name, value) in ENV {
        variables.set(name, Some(value.into()));
    }
    let arguments = arguments
        .iter()
        .map(|argument| variables.substitute(argument))
        .collect();
    let found = commands(arguments, &mut variables)
        .into_iter()
        .filter(|command| command.words[0] == "run");
    let shown = found
        .map(|command| command.words[1..].join("|") + if command.is_certain { "" } else { "~" });
    shown.collect::<Vec<_>>().join("\n").replace(UNKNOWN, "?")
}

#[test]
fn scripts_give_the_words_that_bash_gives() {
    for script in [
        r#"run a\ b 'c "d' "e \"f\" \g" x'y'"z" "" $EMPTY"#,
        "run a \\\n  b # c\n# run d\nrun e#f",
        r#"run $MORE "$MORE" '$N'; eval "run $MORE""#,
        r#"run ${N:-1} ${EMPTY:-1} ${EMPTY-1} ${UNSET:-${N}0} ${N:+--n "$N"} ${UNSET:+x} ${POD##*-} ${POD%-*}"#,
        ": ${A:=4}; B=$(( (A + $N) * 3 - ${UNSET:-7} / 2 % 2 )); export C=$B D=\"$B $B\"; run $C $D",
        "A=(x 'y z'\n # comment\n $N); A+=(w); B=a; B+=' b'; run \"${A[@]}\" $B",
        "if [ $N -eq 0 ]; then run a; elif [[ $N == 2 && -z \"$EMPTY\" ]]; then run b; else run c; fi; run d",
        "if test $N -gt 2\nthen\n if [ 1 = 1 ]; then A=a; fi\nelse\n A=b\nfi\nrun $A",
        "A=a; [ $N != 2 ] && A=b; [ -n \"$N\" ] || { A=c; run x; }; [ $N -lt 2 ] && B=a || B=b; run $A $B",
        "cd / &&\n A=1 && true > /dev/null 2>&1 && run $A 2>&1 | cat",
        "cat > /dev/null <<'END'\nrun a's\nEND\nset -- b 'c d'; run \"$@\"",
    ] {
        let program = format!("run() {{ local IFS='|'; echo \"$*\"; }}\n{script}");
        let output = std::process::Command::new("bash")
            .args(["-c", &program])
            .envs(ENV)
            .output()
            .unwrap();
        let expected = String::from_utf8(output.stdout).unwrap();
        assert_eq!(
            runs(&["bash", "-c", script]),
            expected.trim_end(),
            "{script}"
        );
    }
}

#[test]
fn values_that_need_a_running_shell_are_unknown() {
    for (script, expected) in [
        (
            "A=$(hostname -i | cut -d' ' -f1); run $A `date` $UNSET $((UNSET + 1)) $((1 / 0))",
            "?A|?|?UNSET|?|?",
        ),
        (
            "A=1; if [ -f /x ]; then A=2; run a; else run b; fi; run $A",
            "a~\nb~\n?A",
        ),
        ("for R in 0 1; do run $R & done; run ${N/2/3}", "?R~\n?"),
        (
            "A=1; grep -q x /y || A=2; case $N in 2) B=1;; esac; run $A $B",
            "?A|?B",
        ),
    ] {
        assert_eq!(runs(&["sh", "-c", script]), expected, "{script}");
    }
}

#[test]
fn scripts_are_found_behind_wrappers() {
    for arguments in [
        &["run", "$(N)"][..],
        &["run $N"],
        &["-c", "run $$N"],
        &[
            "tini",
            "--",
            "/bin/bash",
            "-euo",
            "pipefail",
            "-lc",
            "--",
            "run $(N)",
        ],
        &["sh", "-c", "exec bash -c 'run \"$@\"' name $N"],
    ] {
        assert_eq!(runs(arguments), "2", "{arguments:?}");
    }
    assert_eq!(runs(&["run", "$N", "$$(N)", "$(UNSET)"]), "$N|$(N)|?UNSET");
    assert_eq!(runs(&["bash", "start.sh", "-c", "run a"]), "");
}

#[test]
fn hostile_scripts_end() {
    let doubled = format!("A=x; {} run ${{A##*x}}", "A=$A$A; ".repeat(100));
    assert_eq!(runs(&["sh", "-c", &doubled]), "?");
    assert_eq!(
        runs(&["sh", "-c", "A='eval $A; eval $A'; eval $A; run a"]),
        "a"
    );
    for piece in [
        "${A:-", "$((", "(", "if ", "eval ", "A=(", "\"", "'", "<<", "\\", "fi;", "${é", "${A:é}",
        "$(",
    ] {
        runs(&["sh", "-c", &piece.repeat(20_000)]);
    }
}
