"""`python -m tests.architectures [--lora] [MODEL_TYPE ...]`. Exits 1 if one fails after `open`."""

import io
import os
import sys
import traceback
import warnings
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from decodiloco.training.text.hf_source import summary_of
from tests.architectures.tiny import tiny_model
from tests.architectures.trial import refusal_of, save_source

OUTCOMES = ("exported", "refused at open", "not built tiny", "FAILED")


def outcome_of(kind, folder, lora):
    try:
        save_source(tiny_model(kind), folder)
    except Exception as error:
        return "not built tiny", summary_of(error)
    try:
        refusal = refusal_of(folder, lora)
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        return "FAILED", f"{summary_of(error)} at {Path(frame.filename).name}:{frame.lineno}"
    return ("refused at open", refusal) if refusal else ("exported", "")


def main(arguments):
    lora = {} if "--lora" in arguments else None
    kinds = [each for each in arguments if each != "--lora"] or sorted(
        MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    )
    warnings.simplefilter("ignore")
    os.environ["XDG_CACHE_HOME"] = (cache := TemporaryDirectory()).name  # for stored bases
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    found, ignored = {outcome: [] for outcome in OUTCOMES}, io.StringIO()
    for kind in kinds:
        with TemporaryDirectory() as folder, redirect_stdout(ignored), redirect_stderr(ignored):
            outcome, detail = outcome_of(kind, Path(folder), lora)
        found[outcome].append(kind)
        print(f"{kind}: {outcome} {detail}", flush=True)
    print(f"\ntransformers {transformers.__version__}: {len(kinds)} causal architectures")
    for outcome, names in found.items():
        print(f"{len(names):4} {outcome}", *(() if outcome == "exported" else names))
    cache.cleanup()
    return 1 if found["FAILED"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
