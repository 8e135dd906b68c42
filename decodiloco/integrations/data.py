"""The public home of `ResumableBatches`, which resumes any data loader from a small cursor."""

from decodiloco.session.data.data_order import ResumableBatches

__all__ = ["ResumableBatches"]
