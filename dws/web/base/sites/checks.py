from dws.doctor.site_checks import *  # noqa: F403
